"""Peer keys, swarm keys, and the invites and adverts that name a swarm."""
