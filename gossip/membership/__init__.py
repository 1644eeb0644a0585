"""Swarm membership: signed registers, their replication by anti-entropy, and failure detection."""
