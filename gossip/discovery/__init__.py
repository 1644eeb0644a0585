"""Peer discovery and connectivity: the address book, connections, the DHT, adverts and reachability."""
