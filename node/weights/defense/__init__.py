"""The node's defenses against faulty members."""
