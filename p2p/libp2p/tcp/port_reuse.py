"""Dialling from a port that another connection of ours has already: routers forward by the port that they have seen.

Owns the socket options for it, and a dial that both ends make at once (simultaneous open, RFC 9293, section 3.5).
"""

from __future__ import annotations

import socket as stdlib_socket
from collections.abc import Sequence

import trio

End = tuple[str, int]
"""An IP address and a TCP port."""

AGAIN_S = 0.2
"""After a dial that was refused at once, as by a router that has not heard of the other side yet."""


def share_port(socket: trio.socket.SocketType) -> None:
    """Let other sockets of this process have the same port, if none of them listens."""
    for option in ("SO_REUSEADDR", "SO_REUSEPORT"):  # Linux needs the first, BSD the second.
        if hasattr(stdlib_socket, option):
            socket.setsockopt(stdlib_socket.SOL_SOCKET, getattr(stdlib_socket, option), 1)


def own_end(socket: trio.SocketStream) -> End | None:
    """Where a socket's packets leave this machine; None where it is gone already."""
    try:
        host, port = socket.socket.getsockname()[:2]
        return str(host), int(port)
    except OSError:
        return None


async def dial_from(own: End, others: Sequence[End], *, timeout_s: float) -> trio.SocketStream | None:
    """Dial ``others`` from ``own``, again and again; the first that gets through, or None after ``timeout_s``."""
    opened: list[trio.SocketStream] = []

    async def dial(other: End) -> None:
        while True:
            if (socket := await _dial_once(own, other)) is not None:
                opened.append(socket)
                nursery.cancel_scope.cancel()
                return
            await trio.sleep(AGAIN_S)

    with trio.move_on_after(timeout_s):
        async with trio.open_nursery() as nursery:
            for other in others:
                if (":" in other[0]) == (":" in own[0]):
                    nursery.start_soon(dial, other)
    for spare in opened[1:]:
        await trio.aclose_forcefully(spare)
    return opened[0] if opened else None


async def _dial_once(own: End, other: End) -> trio.SocketStream | None:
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
