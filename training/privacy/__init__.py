"""Differential privacy: DP-SGD on a member's own records, and the account of what it has spent."""
