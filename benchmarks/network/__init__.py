"""Benchmarks of transfer speed, discovery and joining."""
