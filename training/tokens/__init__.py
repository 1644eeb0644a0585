"""Tokenization, the token cache and sequence packing."""
