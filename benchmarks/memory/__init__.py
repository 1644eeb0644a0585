"""Memory estimates for large models, checked without allocating the memory."""
