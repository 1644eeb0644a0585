"""Parsing records and conversations into documents."""
