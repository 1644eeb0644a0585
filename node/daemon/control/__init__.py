"""The control socket and its replies."""
