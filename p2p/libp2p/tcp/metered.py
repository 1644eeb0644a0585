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

UNSENT_BYTES = 16 << 10
"""What trio lets wait in a socket, so that what is urgent does not queue up there."""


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
        self._unsent_max = UNSENT_BYTES

    async def send_all(self, data: bytes | memoryview) -> None:
        """As of the stream, but a checkpoint only where it waits; what could not be sent whole is counted whole."""
        self._meter.bytes_sent += len(data)
        rest = memoryview(data)
        if self._socket is not None:
            with contextlib.suppress(OSError):  # The stream waits, or says in its own words what is wrong.
                while rest := rest[os.write(self._socket.fileno(), rest) :]:
                    await trio.lowlevel.wait_writable(self._socket.fileno())
        if rest:
            await self._stream.send_all(rest)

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

    async def receive_into(self, room: memoryview, *, awaited: int) -> int:
        """Read what the socket holds, else wait as for ``awaited`` bytes; returns how much. Only then a checkpoint."""
        assert self._socket is not None
        try:
            while True:
                try:
                    count = os.readv(self._socket.fileno(), [room])
                except BlockingIOError:
                    self.await_bytes(awaited)
                    await trio.lowlevel.wait_readable(self._socket.fileno())
                else:
                    self._meter.bytes_received += count
                    return count
        except OSError as error:
            raise trio.BrokenResourceError(f"socket connection broken: {error}") from error

    def allow_unsent(self, count: int) -> None:
        """Have a socket take so many bytes that cannot leave yet. A hint."""
        if count == self._unsent_max or self._socket is None:
            return
        self._unsent_max = count
        with contextlib.suppress(OSError, AttributeError):  # Closed, or a system without it.
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, count)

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
