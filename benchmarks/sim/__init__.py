"""Benchmarks of the simulator, and its published experiments."""
