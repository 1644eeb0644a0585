"""Scripts that average vectors with other libraries. Each runs in its own virtual environment."""
