"""Replay: while a model learns a text, it rehearses what the untrained model writes. See docs/ALGORITHMS.md."""
