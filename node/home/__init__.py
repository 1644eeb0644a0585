"""A node's local, persistent files: its home folder, settings and disk access."""
