"""Checks a device against the CPU before the first step."""
