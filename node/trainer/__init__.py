"""The boundary between a node and the process that trains: the built-in trainer, or a user's program."""
