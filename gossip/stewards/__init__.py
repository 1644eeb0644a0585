"""The signed decisions of a public run's stewards, and how members pass them on."""
