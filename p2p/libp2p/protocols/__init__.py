"""Wire formats of the standard libp2p protocols: identify, ping and Kademlia."""
