"""The models that simulated nodes train."""
