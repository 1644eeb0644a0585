"""The top-level commands of ``gossamer``."""
