"""How the control socket is reached, and how both sides know that the other belongs to the home's owner.

On Linux and macOS it is a unix socket with mode 0600 in a private folder. Python has no unix sockets on Windows. There,
it is a loopback port, to which any user can connect, and the path holds a private file with the port and two secrets.
The client sends the first and the node answers with the second, so a process that takes the port of a dead node cannot
pose as one. The secrets are new at every start.
"""

import contextlib
import errno
import os
import secrets
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Protocol

import msgspec
import trio
from msgspec import Meta

from gossamer.common.private_file import write_atomically
from gossamer.common.system import sockets
from gossamer.common.system.access import other_readers

LOOPBACK = "127.0.0.1"
SECRET_BYTES = 32
ADMIT_S_MAX = 10.0
STRANGERS_MAX = 64
"""Connections without the secret so far. A new one evicts the oldest, so idle ones cannot lock the owner out."""


class Endpoint(Protocol):
    def listen(self, backlog: int) -> socket.socket:
        """Create the file at the path, and return the listening socket. Raises OSError."""

    async def admit(self, stream: trio.SocketStream) -> bool:
        """Return whether an accepted connection may send a request."""

    async def connect(self) -> trio.SocketStream:
        """Raises FileNotFoundError or ConnectionRefusedError if no node is listening, or another OSError."""


def endpoint_at(path: Path) -> Endpoint:
    return UnixEndpoint(path) if sockets.HAS_UNIX_SOCKETS else LoopbackEndpoint(path)


@contextlib.contextmanager
def _closed_on_error(sock: socket.socket) -> Iterator[socket.socket]:
    try:
        yield sock
    except BaseException:
        sock.close()
        raise


class UnixEndpoint:
    def __init__(self, path: Path) -> None:
        self._path = path

    def listen(self, backlog: int) -> socket.socket:
        self._path.unlink(missing_ok=True)
        with _closed_on_error(socket.socket(sockets.UNIX_FAMILY, socket.SOCK_STREAM)) as sock:
            sock.bind(os.fspath(self._path))
            self._path.chmod(0o600)  # No race: the folder is private, and the socket is not listening yet.
            sock.listen(backlog)
        return sock

    async def admit(self, stream: trio.SocketStream) -> bool:
        return True

    async def connect(self) -> trio.SocketStream:
        return await trio.open_unix_socket(os.fspath(self._path))


class _Access(msgspec.Struct, frozen=True):
    port: Annotated[int, Meta(ge=1, le=65535)]
    client_secret: bytes
    node_secret: bytes


class LoopbackEndpoint:
    def __init__(self, path: Path) -> None:
        self._path = path
        self._client_secret, self._node_secret = (secrets.token_bytes(SECRET_BYTES) for _ in range(2))
        self._strangers: list[trio.CancelScope] = []

    def listen(self, backlog: int) -> socket.socket:
        with _closed_on_error(socket.socket()) as sock:
            sock.setsockopt(socket.SOL_SOCKET, sockets.LISTENER_OPTION, 1)
            sock.bind((LOOPBACK, 0))
            sock.listen(backlog)
            access = _Access(sock.getsockname()[1], self._client_secret, self._node_secret)
            write_atomically(self._path, msgspec.json.encode(access))
        return sock

    async def admit(self, stream: trio.SocketStream) -> bool:
        if len(self._strangers) >= STRANGERS_MAX:
            self._strangers.pop(0).cancel()
        with trio.move_on_after(ADMIT_S_MAX) as waiting, contextlib.suppress(trio.BrokenResourceError):
            self._strangers.append(waiting)
            try:
                if await _receives(stream, self._client_secret):
                    await stream.send_all(self._node_secret)
                    return True
            finally:
                self._strangers = [other for other in self._strangers if other is not waiting]
        return False

    async def connect(self) -> trio.SocketStream:
        refused = ConnectionRefusedError(errno.ECONNREFUSED, "the node's port is closed")
        if other_readers(self._path):  # Another user may have written it, to impersonate the node.
            raise refused
        try:
            access = msgspec.json.decode(self._path.read_bytes(), type=_Access)
        except msgspec.MsgspecError:
            raise refused from None
        with contextlib.ExitStack() as on_failure:
            sock = on_failure.enter_context(trio.socket.socket())
            with contextlib.suppress(OSError, trio.BrokenResourceError):
                await sock.connect((LOOPBACK, access.port))
                stream = trio.SocketStream(sock)
                await stream.send_all(access.client_secret)
                if await _receives(stream, access.node_secret):
                    on_failure.pop_all()
                    return stream
        raise refused


async def _receives(stream: trio.SocketStream, secret: bytes) -> bool:
    received = b""
    while len(received) < SECRET_BYTES and (more := await stream.receive_some(SECRET_BYTES - len(received))):
        received += more
    return len(received) == SECRET_BYTES and secrets.compare_digest(received, secret)
