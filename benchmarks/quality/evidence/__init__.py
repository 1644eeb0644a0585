"""Checks the figures of ``gossamer eval`` and of a run's result."""
