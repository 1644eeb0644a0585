"""A small HTTP server in which no client costs more than a connection: for metrics, and for the page to look at.

Owns what strangers may cost: connections, bytes, seconds and the rate of all of them are bounded, and a newcomer takes
the place of whoever has been connected for longest, so that idle connections keep nobody out. One request for each
connection. Whoever answers may go on with events, whose number is the answerer's to bound. Never knows what is served.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import h11
import structlog
import trio

CLIENTS_MAX = 16
CLIENT_S_MAX = 5.0
"""From being accepted to the last byte of the answer; then for each event."""
REQUEST_BYTES_MAX = 8 << 10
RECEIVE_BYTES = 4 << 10
ACCEPT_PAUSE_S = 0.02
"""Between two connections: fifty a second, whatever comes; the others wait in the kernel's queue."""
BACKLOG = 64

log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class Reply:
    """What is answered to a request."""

    status: int
    body: bytes = b""
    headers: tuple[tuple[str, str], ...] = ()
    events: trio.MemoryReceiveChannel[bytes] | None = None
    """What follows, in place of a body, until the channel or the connection ends."""


Answer = Callable[[h11.Request], Awaitable[Reply]]


async def serve_http(listener: trio.SocketListener, answer: Answer, *, served: str) -> None:
    """Answer requests with ``answer`` until cancelled; ``served`` is what the log calls it."""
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
                await _follow(connection, stream, events)

    async with trio.open_nursery() as nursery:
        while True:
            try:
                stream = await listener.accept()
            except OSError as error:
                # No file descriptor is left: whoever waits goes on waiting, and training goes on.
                log.warning(f"{served} cannot be served", problem=error.strerror)
                await trio.sleep(CLIENT_S_MAX)
                continue
            if len(clients) == CLIENTS_MAX:
                clients.popleft().cancel()
            clients.append(trio.CancelScope(deadline=trio.current_time() + CLIENT_S_MAX))
            nursery.start_soon(serve_client, stream, clients[-1])
            await trio.sleep(ACCEPT_PAUSE_S)


async def _serve(
    connection: h11.Connection, stream: trio.abc.Stream, answer: Answer
) -> trio.MemoryReceiveChannel[bytes] | None:
    """One request and its answer; returns the events that follow it. What goes wrong costs this connection alone."""
    try:
        request = await _read_request(connection, stream)
        if request is None:
            return None
        reply = await answer(request)
        await _send(connection, stream, reply)
        return reply.events
    except h11.RemoteProtocolError as error:
        with contextlib.suppress(trio.BrokenResourceError):
            await _send(connection, stream, Reply(error.error_status_hint, b"not a request\n"))
    except trio.BrokenResourceError:
        pass
    except Exception:
        log.exception("http request failed")
    return None


async def _read_request(connection: h11.Connection, stream: trio.abc.Stream) -> h11.Request | None:
    """What is asked for; None when the client left without asking."""
    while (event := connection.next_event()) is h11.NEED_DATA:
        connection.receive_data(await stream.receive_some(RECEIVE_BYTES))
    return event if isinstance(event, h11.Request) else None


async def _send(connection: h11.Connection, stream: trio.abc.Stream, reply: Reply) -> None:
    headers = [*reply.headers, ("Connection", "close")]
    events: list[h11.Event] = []
    if reply.events is None:
        headers.append(("Content-Length", str(len(reply.body))))
        events = [h11.Data(data=reply.body), h11.EndOfMessage()]
    events.insert(0, h11.Response(status_code=reply.status, headers=headers))
    await stream.send_all(b"".join(connection.send(event) or b"" for event in events))


async def _follow(
    connection: h11.Connection, stream: trio.abc.Stream, events: trio.MemoryReceiveChannel[bytes]
) -> None:
    """Send ``events`` as they come, to who keeps reading them."""
    with events, contextlib.suppress(trio.BrokenResourceError):
        async for event in events:
            with trio.move_on_after(CLIENT_S_MAX) as sending:
                await stream.send_all(connection.send(h11.Data(data=event)) or b"")
            if sending.cancelled_caught:
                return
