"""Benchmarks of one-byte mode."""
