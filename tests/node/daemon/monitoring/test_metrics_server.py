"""The metrics endpoint on real sockets: its responses and its resource limits."""

import errno
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from types import SimpleNamespace

import h11
import pytest
import trio
import trio.testing
from hypothesis import given
from hypothesis import strategies as st

from gossamer.common.errors import AddressError, PortInUse
from gossamer.node.daemon.monitoring import http_server
from gossamer.node.daemon.monitoring.http_server import CLIENTS_MAX, REQUEST_BYTES_MAX, HttpReply
from gossamer.node.daemon.monitoring.metrics_server import Page, listen_for_metrics, serve_metrics

TEXT = b"gossamer_step 7.0\n"
GET = b"GET /metrics HTTP/1.1\r\nHost: here\r\n\r\n"

Open = Callable[[], Awaitable[trio.SocketStream]]


async def page() -> bytes:
    return TEXT


@asynccontextmanager
async def serving(page: Page = page) -> AsyncIterator[Open]:
    """Serve ``page``, and yield a function that connects to the server."""
    listener = await listen_for_metrics("127.0.0.1:0")
    host, port = listener.socket.getsockname()
    async with listener, trio.open_nursery() as nursery:
        nursery.start_soon(serve_metrics, listener, page)
        yield lambda: trio.open_tcp_stream(host, port)
        nursery.cancel_scope.cancel()


async def ask(open_stream: Open, request: bytes = GET) -> tuple[int, bytes]:
    """Send ``request`` and return the response's status and body."""
    with trio.fail_after(10):
        async with await open_stream() as stream:
            await stream.send_all(request)
            answer = await read_to_end(stream)
    head, _, body = answer.partition(b"\r\n\r\n")
    return int(head.split()[1]), body


async def read_to_end(stream: trio.abc.ReceiveStream) -> bytes:
    received = b""
    try:
        async for chunk in stream:
            received += chunk
    except trio.BrokenResourceError:
        pass
    return received


@pytest.mark.parametrize(
    ("request_", "status", "body"),
    [
        (GET, 200, TEXT),
        (b"GET /metrics?name=x HTTP/1.0\r\n\r\n", 200, TEXT),
        (b"GET / HTTP/1.1\r\nHost: here\r\n\r\n", 404, b"metrics are at /metrics\n"),
        (b"HEAD /metrics HTTP/1.1\r\nHost: here\r\n\r\n", 405, b""),
        (b"POST /metrics HTTP/1.1\r\nHost: here\r\nContent-Length: 3\r\n\r\nabc", 405, b""),
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03 a TLS greeting\r\n\r\n", 400, b"not a request\n"),
        (b"GET /metrics HTTP/1.1\r\nHost: here\r\nContent-Length: 1, 2\r\n\r\n", 400, b"not a request\n"),
    ],
)
async def test_responses(request_: bytes, status: int, body: bytes) -> None:
    async with serving() as open_stream:
        assert await ask(open_stream, request_) == (status, body)


CHUNKED = b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n"


@given(
    head=st.sampled_from([b"", b"GET /metrics HTTP/1.1\r\n", GET[:-2], CHUNKED]), rest=st.binary(max_size=200)
)
def test_arbitrary_input_gets_a_response(head: bytes, rest: bytes) -> None:
    async def answer(*_: object) -> HttpReply:
        return HttpReply(200, TEXT)

    async def serve() -> bytes:
        theirs, ours = trio.testing.memory_stream_pair()
        ours.socket = SimpleNamespace(getpeername=tuple, getsockname=tuple)
        await theirs.send_all(head + rest)
        await theirs.send_eof()
        async with ours:
            await http_server._serve(h11.Connection(h11.SERVER), ours, answer)
        return await read_to_end(theirs)

    # An unhandled exception would send no response. Only an empty request may go unanswered.
    assert trio.run(serve).startswith(b"HTTP/1.1 ") or not (head + rest).strip()


async def test_request_sent_byte_by_byte_is_answered() -> None:
    async with serving() as open_stream, await open_stream() as stream:
        for byte in GET:
            await stream.send_all(bytes([byte]))
            await trio.sleep(0.002)
        assert (await read_to_end(stream)).endswith(TEXT)


async def test_an_endless_request_is_cut_off() -> None:
    async with serving() as open_stream:
        async with await open_stream() as stream:
            sent = 0

            async def send_without_end() -> None:
                nonlocal sent
                await stream.send_all(b"GET /metrics HTTP/1.1\r\n")
                while True:
                    await stream.send_all(b"X-More: " + b"x" * 4096 + b"\r\n")
                    sent += 4096
                    await trio.sleep(0.005)

            with trio.fail_after(5), pytest.raises(trio.BrokenResourceError):
                await send_without_end()
        # Anything over the limit was already in flight.
        assert REQUEST_BYTES_MAX <= sent < 64 * REQUEST_BYTES_MAX
        assert await ask(open_stream) == (200, TEXT)


async def test_idle_connections_do_not_block_new_clients() -> None:
    async with serving() as open_stream, trio.open_nursery() as nursery:
        idle = [await open_stream() for _ in range(3 * CLIENTS_MAX)]
        for stream in idle:
            await stream.send_all(GET[:-1])
        began_s = trio.current_time()
        assert await ask(open_stream) == (200, TEXT)
        assert trio.current_time() - began_s < 3

        # The oldest connections were evicted.
        closed = 0

        async def wait_closed(stream: trio.SocketStream) -> None:
            nonlocal closed
            assert await read_to_end(stream) == b""
            closed += 1

        for stream in idle:
            nursery.start_soon(wait_closed, stream)
        await trio.sleep(0.5)
        assert 2 * CLIENTS_MAX <= closed < 3 * CLIENTS_MAX
        nursery.cancel_scope.cancel()


async def test_idle_connection_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_server, "CLIENT_S_MAX", 0.2)
    async with serving() as open_stream, await open_stream() as stream:
        with trio.fail_after(5):
            assert await read_to_end(stream) == b""


async def test_client_that_does_not_read_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_server, "CLIENT_S_MAX", 0.3)

    async def long_page() -> bytes:
        return bytes(64 << 20)

    async with serving(long_page) as open_stream, await open_stream() as stream:
        await stream.send_all(GET)
        await trio.sleep(0.6)
        with trio.fail_after(5):
            assert len(await read_to_end(stream)) < 64 << 20


async def test_rendering_error_affects_only_one_connection() -> None:
    failures = [ZeroDivisionError("a bug")]

    async def broken_once() -> bytes:
        if failures:
            raise failures.pop()
        return TEXT

    async with serving(broken_once) as open_stream:
        async with await open_stream() as stream:
            await stream.send_all(GET)
            assert await read_to_end(stream) == b""
        assert await ask(open_stream) == (200, TEXT)


async def test_accept_is_retried_after_running_out_of_file_descriptors(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(http_server, "CLIENT_S_MAX", 0.1)
    accept, failures = trio.SocketListener.accept, [OSError(errno.EMFILE, "Too many open files")]

    async def exhausted_once(listener: trio.SocketListener) -> trio.SocketStream:
        if failures:
            raise failures.pop()
        return await accept(listener)

    monkeypatch.setattr(trio.SocketListener, "accept", exhausted_once)
    async with serving() as open_stream:
        assert await ask(open_stream) == (200, TEXT)
    assert not failures


async def test_port_in_use_is_reported() -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        with pytest.raises(PortInUse, match=f"port {port} on 127.0.0.1") as refused:
            await listen_for_metrics(f"127.0.0.1:{port}")
    assert "--metrics-listen" in refused.value.fix


async def test_non_local_address_is_rejected() -> None:
    with pytest.raises(AddressError, match=r"192\.0\.2\.1:9464") as refused:
        await listen_for_metrics("192.0.2.1:9464")
    assert "127.0.0.1:9464" in refused.value.fix
