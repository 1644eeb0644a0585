"""The held-out loss of merges, and early stopping."""
