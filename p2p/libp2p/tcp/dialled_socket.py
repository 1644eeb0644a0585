"""A socket that we have dialled: tells a program of another kind at its other end by the first thing that it says.

Owns what counts as such. Web servers, ssh and mail servers speak in lines of text, and TLS servers refuse in a known
form; a node, as every libp2p listener, begins with a byte that no text has, or in a private swarm with random ones.
"""

from __future__ import annotations

import string

import trio

from gossamer.common.errors import PeerUnreachable
from gossamer.p2p.libp2p.tcp.metered import Meter, MeteredStream

TEXT_BYTES = 16
"""So many random bytes are text once in five million times."""
TEXT_SHOWN = 40
TLS_ALERT = (b"\x15\x03\x01\x00\x02", b"\x15\x03\x02\x00\x02", b"\x15\x03\x03\x00\x02")
_TEXT = frozenset(string.printable.encode())


class DialledSocket(MeteredStream):
    """``stream``, which ends with PeerUnreachable once it is clear that no node is at its other end."""

    def __init__(self, stream: trio.abc.Stream, meter: Meter) -> None:
        super().__init__(stream, meter)
        self._heard = b""
        """The first bytes."""

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        """As of the stream. Raises PeerUnreachable."""
        data = await super().receive_some(max_bytes)
        if len(self._heard) < TEXT_BYTES:
            self._heard += data
            if program := other_program(self._heard):
                raise PeerUnreachable(f"{program} answers there, and no Gossamer node")
        return data


def other_program(heard: bytes) -> str:
    """What kind of program begins with ``heard``, for people; empty where it may be a node."""
    if heard.startswith(TLS_ALERT):
        return "a TLS server"
    if len(heard) < TEXT_BYTES or not _TEXT.issuperset(heard):
        return ""
    line = heard.decode().split("\n")[0].strip()[:TEXT_SHOWN]
    return f"another program, which says {line!r},"
