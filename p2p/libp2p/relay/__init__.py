"""Circuit relay v2 and hole punching (DCUtR)."""
