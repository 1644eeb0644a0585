"""What a swarm is worth with a real model, replayed on one GPU."""
