"""Signed words that reach every member: who is here, how far they are, what they offer."""
