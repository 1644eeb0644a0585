"""Deciding how a member's data is read, and reading it whole."""
