"""Benchmarks of model quality."""
