"""Loading and validating scenarios, and drawing a concrete plan from a seed."""
