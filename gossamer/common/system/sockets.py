"""Socket options and routes."""

import ctypes
import socket
import sys

HAS_UNIX_SOCKETS = sys.platform != "win32"
TCP_NOTSENT_LOWAT = {"linux": 25, "darwin": 0x201}.get(sys.platform)
"""Portable builds of Python lack this name, although the system has the option."""
UNIX_FAMILY: int = getattr(socket, "AF_UNIX", socket.AF_UNSPEC)

if sys.platform == "win32":
    LISTENER_OPTION = socket.SO_EXCLUSIVEADDRUSE
    _FIONREAD = 0x4004667F
    _ROUTE_FIELDS, _NEXT_HOP = 14, 3
    """The layout of MIB_IPFORWARDROW."""

    def unread_bytes(descriptor: int) -> int:
        count = ctypes.c_ulong()
        ctypes.windll.ws2_32.ioctlsocket(ctypes.c_size_t(descriptor), _FIONREAD, ctypes.byref(count))
        return count.value

    def windows_gateway() -> str | None:
        """Return the next hop of the default IPv4 route, if there is one. This sends nothing."""
        route = (ctypes.c_uint32 * _ROUTE_FIELDS)()
        if ctypes.windll.iphlpapi.GetBestRoute(0, 0, route) or not route[_NEXT_HOP]:
            return None
        return socket.inet_ntoa(route[_NEXT_HOP].to_bytes(4, sys.byteorder))

else:
    import fcntl
    import termios

    LISTENER_OPTION = socket.SO_REUSEADDR
    """Lets a restarted process listen on its port again, but not two at once, as SO_REUSEADDR would on Windows."""

    def unread_bytes(descriptor: int) -> int:
        """Return the number of bytes in a socket's receive buffer, or 0 if it is closed."""
        try:
            return int.from_bytes(fcntl.ioctl(descriptor, termios.FIONREAD, bytes(4)), sys.byteorder)
        except OSError, ValueError:
            return 0
