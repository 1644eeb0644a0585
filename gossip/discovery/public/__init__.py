"""Clients of the public libp2p network: its DHT and its relays."""
