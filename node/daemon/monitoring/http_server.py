"""A small HTTP server with bounded resource use, for the metrics and the dashboard.

The number of connections, the request size, the time per client and the accept rate are all limited. At the
connection limit, a new client evicts the oldest, so idle connections cannot lock anyone out. Each connection
carries one request. A reply may be an event stream, and the handler must limit the number of those.
"""

from __future__ import annotations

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
"""The timeout from accepting a connection to the last byte of the reply, and then for each event."""
REQUEST_BYTES_MAX = 8 << 10
RECEIVE_BYTES = 4 << 10
ACCEPT_PAUSE_S = 0.02
"""Limits the accept rate to 50 connections per second. Others wait in the kernel's queue."""
BACKLOG = 64

log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class HttpReply:
    status: int
    body: bytes = b""
    headers: tuple[tuple[str, str], ...] = ()
    events: trio.MemoryReceiveChannel[bytes] | None = None
    """If set, these events are streamed instead of the body until the channel or the connection closes."""


class Endpoints(NamedTuple):
    """The hosts and ports of a connection."""

    client: tuple[str, int]
    server: tuple[str, int]


RequestHandler = Callable[[h11.Request, Endpoints], Awaitable[HttpReply]]


async def serve_http(listener: trio.SocketListener, answer: RequestHandler, *, served: str) -> None:
    """Answer requests with ``answer`` until cancelled. ``served`` names the service in the log."""
    clients: deque[trio.CancelScope] = deque()

    async def serve_client(stream: trio.SocketStream, scope: trio.CancelScope) -> None:
        async with stream:
            connection = h11.Connection(h11.SERVER, max_incomplete_event_size=REQUEST_BYTES_MAX)
            events = None
            with scope:
                events = await _serve(connection, stream, answer)
            if scope in clients:
                clients.remove(scope)
            if events is not None:
                await _stream_events(connection, stream, events)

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
) -> trio.MemoryReceiveChannel[bytes] | None:
    """Serve one request and return its event stream, if any. Errors affect only this connection."""
    try:
        request = await _read_request(connection, stream)
        if request is None:
            return None
        try:
            endpoints = Endpoints(stream.socket.getpeername()[:2], stream.socket.getsockname()[:2])
        except OSError:
            return None  # The client has already reset the connection.
        reply = await answer(request, endpoints)
        await _send(connection, stream, reply)
        return reply.events
    except h11.RemoteProtocolError as error:
        with contextlib.suppress(trio.BrokenResourceError):
            await _send(connection, stream, HttpReply(error.error_status_hint, b"not a request\n"))
    except trio.BrokenResourceError:
        pass
    except Exception:
        log.exception("http request failed")
    return None


async def _read_request(connection: h11.Connection, stream: trio.abc.Stream) -> h11.Request | None:
    while (event := connection.next_event()) is h11.NEED_DATA:
        connection.receive_data(await stream.receive_some(RECEIVE_BYTES))
    return event if isinstance(event, h11.Request) else None


async def _send(connection: h11.Connection, stream: trio.abc.Stream, reply: HttpReply) -> None:
    headers = [*reply.headers, ("Connection", "close")]
    events: list[h11.Event] = []
    if reply.events is None:
        headers.append(("Content-Length", str(len(reply.body))))
        events = [h11.Data(data=reply.body), h11.EndOfMessage()]
    events.insert(0, h11.Response(status_code=reply.status, headers=headers))
    await stream.send_all(b"".join(connection.send(event) or b"" for event in events))


async def _stream_events(
    connection: h11.Connection, stream: trio.abc.Stream, events: trio.MemoryReceiveChannel[bytes]
) -> None:
    with events, contextlib.suppress(trio.BrokenResourceError):
        async for event in events:
            with trio.move_on_after(CLIENT_S_MAX) as sending:
                await stream.send_all(connection.send(h11.Data(data=event)) or b"")
            if sending.cancelled_caught:
                return
