"""Benchmarks of merge time and memory."""
