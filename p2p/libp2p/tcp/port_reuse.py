"""TCP simultaneous open (RFC 9293 section 3.5) from the port of an existing connection, whose NAT mapping is known."""

import socket as stdlib_socket
from collections.abc import Sequence

import trio

Endpoint = tuple[str, int]  # An IP address and a TCP port.

RETRY_S = 0.2
"""Pause after a refused dial. The peer's NAT may refuse until the peer has dialled out."""


def share_port(socket: trio.socket.SocketType) -> None:
    """Let other non-listening sockets of this process bind the same port."""
    for option in ("SO_REUSEADDR", "SO_REUSEPORT"):  # Linux needs the first, BSD the second.
        if hasattr(stdlib_socket, option):
            socket.setsockopt(stdlib_socket.SOL_SOCKET, getattr(stdlib_socket, option), 1)


def local_endpoint(socket: trio.SocketStream) -> Endpoint | None:
    """Return the local IP address and port, or None if the socket is already closed."""
    try:
        host, port = socket.socket.getsockname()[:2]
        return str(host), int(port)
    except OSError:
        return None


async def dial_from(
    own: Endpoint, others: Sequence[Endpoint], *, timeout_s: float
) -> trio.SocketStream | None:
    """Dial ``others`` repeatedly from ``own``. Return the first socket that connects, or None after ``timeout_s``."""
    opened: list[trio.SocketStream] = []

    async def dial(other: Endpoint) -> None:
        while True:
            if (socket := await _dial_once(own, other)) is not None:
                opened.append(socket)
                nursery.cancel_scope.cancel()
                return
            await trio.sleep(RETRY_S)

    with trio.move_on_after(timeout_s):
        async with trio.open_nursery() as nursery:
            for other in others:
                if (":" in other[0]) == (":" in own[0]):
                    nursery.start_soon(dial, other)
    for spare in opened[1:]:
        await trio.aclose_forcefully(spare)
    return opened[0] if opened else None


async def _dial_once(own: Endpoint, other: Endpoint) -> trio.SocketStream | None:
    family = stdlib_socket.AF_INET6 if ":" in own[0] else stdlib_socket.AF_INET
    socket = trio.socket.socket(family, stdlib_socket.SOCK_STREAM)
    try:
        share_port(socket)
        await socket.bind(own)
        await socket.connect(other)
    except OSError:
        socket.close()
        return None
    except BaseException:
        socket.close()
        raise
    return trio.SocketStream(socket)
