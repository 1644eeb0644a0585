"""Reads the data on which models are only scored: any text, and sentence pairs."""
