"""A run's base model and its result: identifying, fetching, serving and exporting model files."""
