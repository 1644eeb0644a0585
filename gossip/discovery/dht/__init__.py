"""The Kademlia DHT that Gossamer nodes of all runs form among themselves."""
