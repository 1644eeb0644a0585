"""Gossip mode: each node trains its own replica and merges it with the swarm, as in DiLoCo."""
