"""The install scripts, and what an installation knows about itself."""
