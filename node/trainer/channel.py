"""A blocking, framed connection between a node and its trainer, over loopback TCP.

A frame is two lengths, a MessagePack message and a payload of raw bytes. The trainer proves with a token that it
is the process that the node expects, because any user of the machine can connect to a loopback port.
"""

import contextlib
import secrets
import socket
import struct
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

from gossamer.common.buffers import Data, allocate_buffer

LOOPBACK = "127.0.0.1"
TOKEN_BYTES = 32
TOKEN_WAIT_S = 2.0
MESSAGE_BYTES_MAX = 64 << 20
PAYLOAD_BYTES_MAX = 1 << 36
"""A checkpoint of the largest model is smaller."""
READ_AHEAD_BYTES = 4096
"""A small frame is received in one system call. After each call, the thread takes the GIL from the training thread."""
_LENGTHS = struct.Struct("<IQ")


class ChannelClosed(Exception):
    """The other process has closed the connection, has died, or has sent something invalid."""


def encode(message: object) -> bytes:
    return msgspec.msgpack.encode(message, enc_hook=str)


def decode[T](data: Data | msgspec.Raw, kind: type[T]) -> T:
    message: T = msgspec.msgpack.decode(data, type=kind, dec_hook=lambda _, text: Path(text))
    return message


class Channel:
    """Any thread may send. Only one may receive."""

    def __init__(self, connection: socket.socket) -> None:
        connection.settimeout(None)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._socket = connection
        self._sending = threading.Lock()
        self._unread = memoryview(b"")

    @classmethod
    def connect(cls, port: int, token: bytes) -> Channel:
        """Connect to a ``ChannelListener``. Raises OSError."""
        connection = socket.create_connection((LOOPBACK, port), timeout=TOKEN_WAIT_S)
        connection.sendall(token)
        return cls(connection)

    def send(self, message: object, payload: Sequence[Data] = ()) -> None:
        """Send ``message`` with the concatenation of ``payload``. Raises ChannelClosed."""
        data = encode(message)
        try:
            with self._sending:
                self._socket.sendall(_LENGTHS.pack(len(data), sum(map(len, payload))) + data)
                for part in payload:
                    self._socket.sendall(part)
        except OSError as error:
            raise ChannelClosed from error

    def receive(self, kind: Any) -> tuple[Any, memoryview]:
        """Return the next message and its payload. Raises ChannelClosed."""
        try:
            size, payload_size = _LENGTHS.unpack(self._read(_LENGTHS.size))
            if size > MESSAGE_BYTES_MAX or payload_size > PAYLOAD_BYTES_MAX:
                raise ChannelClosed
            return decode(self._read(size), kind), self._read(payload_size)
        except (OSError, msgspec.DecodeError, TypeError, ValueError) as error:
            raise ChannelClosed from error

    def _read(self, size: int) -> memoryview:
        if not self._unread and 0 < size <= READ_AHEAD_BYTES:
            self._unread = memoryview(self._socket.recv(READ_AHEAD_BYTES))
        head, self._unread = self._unread[:size], self._unread[size:]
        data = allocate_buffer(size)
        data[: len(head)], rest = head, data[len(head) :]
        while len(rest):
            received = self._socket.recv_into(rest, min(len(rest), 1 << 30), socket.MSG_WAITALL)
            if not received:
                raise ChannelClosed
            rest = rest[received:]
        return data

    def close(self) -> None:
        """End the connection, which also wakes the threads that wait on it."""
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()

    def forget(self) -> None:
        """Close a forked process's copy of the connection, which would hide its parent's death from the node."""
        self._socket.close()


class ChannelListener:
    """Accepts the one connection that presents ``token``."""

    def __init__(self) -> None:
        self._socket = socket.create_server((LOOPBACK, 0))
        self.port: int = self._socket.getsockname()[1]
        self.token = secrets.token_bytes(TOKEN_BYTES)

    def accept(self, timeout_s: float) -> Channel | None:
        """Return the channel, or None if no connection came in time or it had the wrong token."""
        self._socket.settimeout(timeout_s)
        try:
            connection, _ = self._socket.accept()
        except OSError:
            return None
        connection.settimeout(TOKEN_WAIT_S)
        with contextlib.suppress(OSError):
            if secrets.compare_digest(connection.recv(TOKEN_BYTES), self.token):
                return Channel(connection)
        connection.close()
        return None

    def close(self) -> None:
        self._socket.close()
