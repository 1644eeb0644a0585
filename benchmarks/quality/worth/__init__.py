"""How many machines a swarm is worth. See ``__main__`` for the command."""
