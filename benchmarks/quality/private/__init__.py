"""What adapters learn with differential privacy, alone and in a swarm, and what they reveal."""
