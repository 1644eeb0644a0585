"""Utilities that every package may import: errors, limits, serialization, buffers and files."""
