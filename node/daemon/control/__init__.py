"""The control socket and the replies that it carries."""
