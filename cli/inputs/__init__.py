"""Parsing and checking what users pass to commands."""
