"""Batches of bytes, tokens and labelled examples."""
