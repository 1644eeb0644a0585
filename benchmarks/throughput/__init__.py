"""Benchmarks of training throughput while a node communicates."""
