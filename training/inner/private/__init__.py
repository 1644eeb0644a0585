"""DP-SGD in the built-in trainer."""
