"""How a run merges, resolved from its spec."""
