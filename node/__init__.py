"""One peer: combines transport, gossip and training into a daemon, and keeps its state on disk."""
