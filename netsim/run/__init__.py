"""Running scenarios: one seed, many seeds, or a comparison of run specs."""
