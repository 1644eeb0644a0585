"""One-byte mode: zeroth-order training along shared random directions."""
