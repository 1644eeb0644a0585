"""A stream wrapper that counts all bytes on a socket, including handshakes and framing, and sets its
low-water marks.

Reads and writes go to the non-blocking socket that trio wraps, which saves one event loop iteration per call.
"""

import contextlib
import socket
from dataclasses import dataclass

import trio

from gossamer.common.system.sockets import TCP_NOTSENT_LOWAT, unread_bytes

UNSENT_BYTES = 16 << 10
"""The initial limit on unsent bytes in a socket, which keeps urgent data from queueing behind bulk data."""


@dataclass(slots=True)
class Meter:
    bytes_sent: int = 0
    bytes_received: int = 0


class MeteredStream(trio.abc.Stream):
    def __init__(self, stream: trio.abc.Stream, meter: Meter) -> None:
        self._stream = stream
        self._meter = meter
        self._socket: socket.socket | None = None
        if isinstance(stream, trio.SocketStream):
            self._socket = stream.socket._sock  # type: ignore[attr-defined]
        self._awaited = 1
        self._unsent_max = 0
        self.allow_unsent(UNSENT_BYTES)

    async def send_all(self, data: bytes | memoryview) -> None:
        """Send ``data``. A checkpoint only if it waits. All of ``data`` is counted even if sending fails."""
        self._meter.bytes_sent += len(data)
        rest = memoryview(data)
        if self._socket is not None:
            # Fall back to the stream, which waits or raises the proper error.
            with contextlib.suppress(OSError):
                while rest := rest[self._socket.send(rest) :]:
                    await trio.lowlevel.wait_writable(self._socket.fileno())
        if rest:
            await self._stream.send_all(rest)

    async def wait_send_all_might_not_block(self) -> None:
        await self._stream.wait_send_all_might_not_block()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        data = await self._receive(max_bytes)
        self._meter.bytes_received += len(data)
        return data

    async def _receive(self, max_bytes: int | None) -> bytes:
        if self._socket is not None and max_bytes and self._socket.fileno() >= 0:
            await trio.lowlevel.wait_readable(self._socket.fileno())
            try:
                return self._socket.recv(max_bytes)
            except OSError as error:
                if not isinstance(error, BlockingIOError) and self._socket.fileno() >= 0:
                    raise trio.BrokenResourceError(f"socket connection broken: {error}") from error
        return await self._stream.receive_some(max_bytes)

    async def receive_into(self, buffer: memoryview, *, awaited: int) -> int:
        """Read into ``buffer`` and return the count. Only an empty socket makes it wait, for ``awaited`` bytes."""
        assert self._socket is not None
        try:
            while True:
                try:
                    count = self._socket.recv_into(buffer)
                except BlockingIOError:
                    self.await_bytes(awaited)
                    await trio.lowlevel.wait_readable(self._socket.fileno())
                else:
                    self._meter.bytes_received += count
                    return count
        except OSError as error:
            raise trio.BrokenResourceError(f"socket connection broken: {error}") from error

    def allow_unsent(self, count: int) -> None:
        """Let the socket buffer up to ``count`` unsent bytes (TCP_NOTSENT_LOWAT), if supported."""
        if count == self._unsent_max or self._socket is None:
            return
        self._unsent_max = count
        # The socket is closed, or the option is unsupported.
        with contextlib.suppress(OSError):
            if TCP_NOTSENT_LOWAT:
                self._socket.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, count)

    def await_bytes(self, count: int) -> None:
        """Hint that the next read should wait for ``count`` bytes or the end of the connection (SO_RCVLOWAT)."""
        if count == self._awaited or self._socket is None:
            return
        self._awaited = count
        # The socket is closed, or the option is unsupported.
        with contextlib.suppress(OSError, AttributeError):
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, count)

    def unread(self) -> int:
        """Return the number of bytes in the socket's receive buffer."""
        return 0 if self._socket is None else unread_bytes(self._socket.fileno())

    async def aclose(self) -> None:
        await self._stream.aclose()
