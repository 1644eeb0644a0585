"""Other programs that average vectors among machines, each in an environment of its own."""
