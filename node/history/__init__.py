"""What a node remembers about the course of its run: each member's contributions and training loss."""
