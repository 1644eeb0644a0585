"""Dividing data into training data and held-out data."""
