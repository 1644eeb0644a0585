"""Benchmarks of reading and tokenizing data."""
