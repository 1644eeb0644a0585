"""Detect from its first bytes that a dialled address belongs to another kind of server.

Web, SSH and mail servers send text, and TLS servers an alert. A node starts with non-printable or random bytes.
"""

import string

import trio

from gossamer.common.errors import PeerUnreachable
from gossamer.p2p.libp2p.tcp.metered import Meter, MeteredStream

TEXT_BYTES = 16
"""The chance that this many random bytes are all printable is one in five million."""
TEXT_SHOWN = 40
TLS_ALERT = (b"\x15\x03\x01\x00\x02", b"\x15\x03\x02\x00\x02", b"\x15\x03\x03\x00\x02")
_TEXT = frozenset(string.printable.encode())


class DialledSocket(MeteredStream):
    """Raises PeerUnreachable as soon as the remote end is clearly not a node."""

    def __init__(self, stream: trio.abc.Stream, meter: Meter) -> None:
        super().__init__(stream, meter)
        self._first_bytes = b""

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        data = await super().receive_some(max_bytes)
        if len(self._first_bytes) < TEXT_BYTES:
            self._first_bytes += data
            if program := describe_other_server(self._first_bytes):
                raise PeerUnreachable(f"the address belongs to {program}, not a Gossamer node")
        return data


def describe_other_server(first_bytes: bytes) -> str:
    """Describe the program that sent ``first_bytes``, or return "" if it may be a node."""
    if first_bytes.startswith(TLS_ALERT):
        return "a TLS server"
    if len(first_bytes) < TEXT_BYTES or not _TEXT.issuperset(first_bytes):
        return ""
    line = first_bytes.decode().split("\n")[0].strip()[:TEXT_SHOWN]
    return f"another program (it sent {line!r})"
