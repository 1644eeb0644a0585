"""The run spec: every value that the members of a swarm must agree on."""
