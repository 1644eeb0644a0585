"""The libp2p transport over real sockets."""

from gossamer.p2p.libp2p import unused_packages

unused_packages.stand_in()
