"""Attaches a user's training loop to a swarm. ``gossamer.Swarm`` is the public interface."""
