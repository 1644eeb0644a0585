"""The dashboard: a live view of the swarm for a browser on the same machine."""
