"""Pacing: when merges are due, and which members take part in them."""
