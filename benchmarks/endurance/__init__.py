"""Long runs under injected faults."""
