"""The protocols of a swarm: discovery, membership, blob transfer and merge consensus. They never handle tensors."""
