"""Peer identity and networking: keys, invites, the Transport interface, framing and RPC.

This package does not interpret application messages and never handles tensors.
"""
