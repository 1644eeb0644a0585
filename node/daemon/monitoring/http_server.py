"""A small HTTP server with bounded resource use, for the metrics and the dashboard.

The number of connections, the request size, the time per client and the accept rate are all limited. At the
connection limit, a new client evicts the oldest, so idle connections cannot lock anyone out. Each connection
carries one request. A reply may be a stream, and the handler must limit the number of those.
"""

import contextlib
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import NamedTuple

import h11
import structlog
import trio

CLIENTS_MAX = 16
CLIENT_S_MAX = 5.0
"""The timeout from accepting a connection to the last byte of the reply, and then for each part of a stream."""
REQUEST_BYTES_MAX = 8 << 10
BODY_BYTES_MAX = 64 << 10
RECEIVE_BYTES = 4 << 10
ACCEPT_PAUSE_S = 0.02
"""Limits the accept rate to 50 connections per second. Others wait in the kernel's queue."""
BACKLOG = 64

SendBytes = Callable[[bytes], Awaitable[None]]
BodyWriter = Callable[[SendBytes], Awaitable[None]]

log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class HttpReply:
    status: int
    body: bytes = b""
    headers: tuple[tuple[str, str], ...] = ()
    stream: BodyWriter | None = None
    """If set, it sends the body in parts. It is cancelled when a part cannot be delivered."""


class Endpoints(NamedTuple):
    """The hosts and ports of a connection."""

    client: tuple[str, int]
    server: tuple[str, int]


RequestHandler = Callable[[h11.Request, bytes, Endpoints], Awaitable[HttpReply]]
"""Takes a request, its body and its connection."""


async def serve_http(listener: trio.SocketListener, answer: RequestHandler, *, served: str) -> None:
    """Answer requests with ``answer`` until cancelled. ``served`` names the service in the log."""
    clients: deque[trio.CancelScope] = deque()

    async def serve_client(stream: trio.SocketStream, scope: trio.CancelScope) -> None:
        async with stream:
            connection = h11.Connection(h11.SERVER, max_incomplete_event_size=REQUEST_BYTES_MAX)
            write = None
            with scope:
                write = await _serve(connection, stream, answer)
            if scope in clients:
                clients.remove(scope)
            if write is not None:
                await _stream_body(connection, stream, write)

    async with trio.open_nursery() as nursery:
        while True:
            try:
                stream = await listener.accept()
            except OSError as error:
                # Out of file descriptors. Clients keep waiting, and training continues.
                log.warning(f"{served} cannot be served", problem=error.strerror)
                await trio.sleep(CLIENT_S_MAX)
                continue
            if len(clients) == CLIENTS_MAX:
                clients.popleft().cancel()
            clients.append(trio.CancelScope(deadline=trio.current_time() + CLIENT_S_MAX))
            nursery.start_soon(serve_client, stream, clients[-1])
            await trio.sleep(ACCEPT_PAUSE_S)


async def _serve(
    connection: h11.Connection, stream: trio.SocketStream, answer: RequestHandler
) -> BodyWriter | None:
    """Serve one request and return the writer of its stream, if any. Errors affect only this connection."""
    try:
        request = await _next_event(connection, stream)
        if not isinstance(request, h11.Request):
            return None
        body = await _read_body(connection, stream)
        try:
            endpoints = Endpoints(stream.socket.getpeername()[:2], stream.socket.getsockname()[:2])
        except OSError:
            return None  # The client has already reset the connection.
        reply = await answer(request, body, endpoints)
        await _send(connection, stream, reply)
        return reply.stream
    except h11.RemoteProtocolError as error:
        with contextlib.suppress(trio.BrokenResourceError):
            await _send(connection, stream, HttpReply(error.error_status_hint, b"not a request\n"))
    except trio.BrokenResourceError:
        pass
    except Exception:
        log.exception("http request failed")
    return None


async def _next_event(connection: h11.Connection, stream: trio.abc.Stream) -> object:
    while (event := connection.next_event()) is h11.NEED_DATA:
        connection.receive_data(await stream.receive_some(RECEIVE_BYTES))
    return event


async def _read_body(connection: h11.Connection, stream: trio.abc.Stream) -> bytes:
    body = bytearray()
    while isinstance(event := await _next_event(connection, stream), h11.Data):
        body += event.data
        if len(body) > BODY_BYTES_MAX:
            raise h11.RemoteProtocolError("the body is too long", error_status_hint=413)
    return bytes(body)


async def _send(connection: h11.Connection, stream: trio.abc.Stream, reply: HttpReply) -> None:
    headers = [*reply.headers, ("Connection", "close")]
    events: list[h11.Event] = []
    if reply.stream is None:
        headers.append(("Content-Length", str(len(reply.body))))
        events = [h11.Data(data=reply.body), h11.EndOfMessage()]
    events.insert(0, h11.Response(status_code=reply.status, headers=headers))
    await stream.send_all(b"".join(connection.send(event) or b"" for event in events))


async def _stream_body(connection: h11.Connection, stream: trio.abc.Stream, write: BodyWriter) -> None:
    async def send(event: h11.Event) -> None:
        with trio.move_on_after(CLIENT_S_MAX), contextlib.suppress(trio.BrokenResourceError):
            await stream.send_all(connection.send(event) or b"")
            return
        writing.cancel()
        await trio.lowlevel.checkpoint()

    with trio.CancelScope() as writing:
        try:
            await write(lambda data: send(h11.Data(data=data)))
            await send(h11.EndOfMessage())
        except Exception:
            log.exception("http request failed")
