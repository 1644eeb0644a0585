"""Counts the bytes that pass a socket, whatever they are for: what a line is charged with, handshakes included.

Owns two running totals for a transport and the thin stream that adds to them. Never looks at a byte. It also passes on
to a socket how many bytes are worth waking up for: over 20 Mbit/s a message of 64 KiB comes in 45 packets, and each
would wake the event loop. A socket is read and written by its descriptor, in a turn of the loop less for each.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import socket
import sys
import termios
from dataclasses import dataclass

import trio


@dataclass(slots=True)
class Meter:
    """Running totals over all connections of a transport, in bytes."""

    bytes_sent: int = 0
    bytes_received: int = 0


class MeteredStream(trio.abc.Stream):
    """``stream``, with ``meter`` counting along."""

    def __init__(self, stream: trio.abc.Stream, meter: Meter) -> None:
        self._stream = stream
        self._meter = meter
        self._socket = stream.socket if isinstance(stream, trio.SocketStream) else None
        self._awaited = 1

    async def send_all(self, data: bytes | memoryview) -> None:
        """As of the stream, but a checkpoint only where it waits; what could not be sent whole is counted whole."""
        self._meter.bytes_sent += len(data)
        if self._socket is not None:
            with contextlib.suppress(OSError):  # The stream waits, or says in its own words what is wrong.
                data = memoryview(data)[os.write(self._socket.fileno(), data) :]
        if data:
            await self._stream.send_all(data)

    async def wait_send_all_might_not_block(self) -> None:
        """As of the stream."""
        await self._stream.wait_send_all_might_not_block()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        """As of the stream."""
        data = await self._receive(max_bytes)
        self._meter.bytes_received += len(data)
        return data

    async def _receive(self, max_bytes: int | None) -> bytes:
        if self._socket is not None and max_bytes and self._socket.fileno() >= 0:
            await trio.lowlevel.wait_readable(self._socket.fileno())
            try:
                return os.read(self._socket.fileno(), max_bytes)
            except OSError as error:
                if error.errno not in (errno.EAGAIN, errno.EBADF):
                    raise trio.BrokenResourceError(f"socket connection broken: {error}") from error
        return await self._stream.receive_some(max_bytes)

    def await_bytes(self, count: int) -> None:
        """Have the next read of a socket wait for ``count`` bytes, at least one, or for the end of the connection.

        A hint, which other streams and some systems have no use for.
        """
        if count == self._awaited or self._socket is None:
            return
        self._awaited = count
        if hasattr(socket, "SO_RCVLOWAT"):
            with contextlib.suppress(OSError):  # Closed, or a system that has the name and not the thing.
                self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, count)

    def unread(self) -> int:
        """Bytes that a socket holds for the next read."""
        if self._socket is None:
            return 0
        try:
            held = fcntl.ioctl(self._socket.fileno(), termios.FIONREAD, bytes(4))
        except (OSError, ValueError):  # Closed.
            return 0
        return int.from_bytes(held, sys.byteorder)

    async def aclose(self) -> None:
        """As of the stream."""
        await self._stream.aclose()
