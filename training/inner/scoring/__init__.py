"""Bits per byte and the accuracy on sentence pairs, for ``gossamer eval`` and for the result of a run."""
