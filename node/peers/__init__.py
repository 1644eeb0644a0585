"""A node's contact with the other peers of its run."""
