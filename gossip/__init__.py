"""The peer-to-peer protocols of a swarm: discovery, membership, blob transfer and merge consensus.

This package moves and verifies bytes. Interpreting a blob as tensors is left to ``training``.
"""
