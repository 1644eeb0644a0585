"""Estimates and plans the memory of training."""
