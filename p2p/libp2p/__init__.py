"""The libp2p transport over real sockets."""

from gossamer.common.system import upnp_library

upnp_library.postpone_import()
