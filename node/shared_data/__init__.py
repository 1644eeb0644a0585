"""The training data that a run brings with it: pinning its files, and obtaining them."""
