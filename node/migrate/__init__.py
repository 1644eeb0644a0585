"""Reads what earlier releases have stored. No other code knows their recipes, defaults or formats.

A run of an earlier recipe is *closed*: it can be read, and trains on in a successor (``node.runs.successors``).
"""
