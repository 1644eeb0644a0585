"""Deterministic simulation testing: the production node code on a simulated network, in virtual time."""
