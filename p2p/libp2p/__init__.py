"""The libp2p transport over real sockets."""
