"""Hardware detection, and the PyTorch build that suits it."""
