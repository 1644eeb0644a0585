"""Peer identity and networking: keys, invites, transports, framing and RPC. No application messages or tensors."""
