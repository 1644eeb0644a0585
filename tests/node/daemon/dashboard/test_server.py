"""Only local browsers that know the URL can read the dashboard, and other web sites cannot."""

import re
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio

from gossamer.node.daemon.dashboard.live import WINDOWS_MAX
from gossamer.node.daemon.dashboard.server import FILES, HOST, serve_dashboard
from tests.node.daemon.dashboard.canned import KEY, ScriptedSource

FROM_ELSEWHERE = "http://example.org"


@asynccontextmanager
async def served(port: int = 0) -> AsyncIterator[int]:
    """Serve a dashboard and yield its port."""
    async with trio.open_nursery() as nursery:
        url = await nursery.start(partial(serve_dashboard, ScriptedSource(), port=port, key=KEY))
        match = re.fullmatch(rf"http://127\.0\.0\.1:(\d+)/{KEY}/", url)
        assert match is not None
        yield int(match[1])
        nursery.cancel_scope.cancel()


async def get(
    port: int, path: str, *, host: str = "", origin: str = "", method: str = "GET", end: bytes = b""
) -> tuple[int, str, str]:
    """Return the response's status, headers and body, reading until EOF or until ``end`` appears."""
    lines = [f"{method} {path} HTTP/1.1", f"Host: {host or f'{HOST}:{port}'}"]
    lines += [f"Origin: {origin}"] if origin else []
    answer = b""
    with trio.fail_after(10):
        async with await trio.open_tcp_stream(HOST, port) as stream:
            await stream.send_all(("\r\n".join(lines) + "\r\n\r\n").encode())
            async for chunk in stream:
                answer += chunk
                if end and end in answer:
                    break
    head, _, body = answer.decode().partition("\r\n\r\n")
    return int(head.split()[1]), head, body


async def test_every_file_is_served_with_a_strict_content_security_policy() -> None:
    async with served() as port:
        for name in ["", *FILES]:
            status, head, body = await get(port, f"/{KEY}/{name}")
            assert status == 200
            assert "default-src 'none'" in head
            assert "'unsafe" not in head
            assert body == FILES[name or "index.html"].read_text()


def test_page_uses_no_external_resources_or_markup_injection() -> None:
    text = "\n".join(file.read_text() for file in FILES.values())
    addresses = set(re.findall(r"\w+://[^\s\"']+|url\(", text))
    assert addresses == {"http://www.w3.org/2000/svg"}, "an XML namespace, which is never fetched"
    assert not re.search(r"innerHTML|outerHTML|insertAdjacent|document\.write|\beval\b|<style|\son\w+=", text)


@pytest.mark.parametrize(
    ("changes", "status", "expected"),
    [
        ({"host": "localhost:8080"}, 200, "<!doctype html>"),
        ({"host": "[::1]"}, 200, "<!doctype html>"),
        ({"host": "rebound.example.org:4180"}, 403, "only on this machine"),
        ({"host": "127.0.0.1.example.org"}, 403, "only on this machine"),
        ({"origin": FROM_ELSEWHERE}, 403, "only on this machine"),
        ({"origin": "null"}, 403, "only on this machine"),
        ({"path": "/"}, 404, "wrong dashboard URL"),
        ({"path": "/another-key/events"}, 404, "wrong dashboard URL"),
        ({"path": f"/{KEY}/../live.py"}, 404, "not found"),
        ({"method": "POST"}, 405, ""),
    ],
)
async def test_access_control(changes: dict[str, str], status: int, expected: str) -> None:
    async with served() as port:
        answered, _, body = await get(port, **({"path": f"/{KEY}/"} | changes))
    assert answered == status
    assert expected in body


async def test_event_streams_are_limited() -> None:
    async with served() as port, trio.open_nursery() as nursery:
        status, head, body = await get(port, f"/{KEY}/events", end=b"\n\n")
        assert (status, "text/event-stream" in head) == (200, True)
        assert '"run":"demo"' in body

        for _ in range(WINDOWS_MAX):
            nursery.start_soon(partial(get, port, f"/{KEY}/events", end=b"never"))
        with trio.fail_after(10):
            while (answer := await get(port, f"/{KEY}/events", end=b"\n\n"))[0] == 200:
                await trio.sleep(0.05)
        assert answer[0] == 503
        assert "too many windows" in answer[2]
        nursery.cancel_scope.cancel()


async def test_free_port_is_used_if_the_configured_one_is_taken() -> None:
    with socket.socket() as taken:
        taken.bind((HOST, 0))
        taken.listen()
        port = taken.getsockname()[1]
        async with served(port) as other:
            assert other != port


async def test_dashboard_is_disabled_without_loopback(monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(*_: object, **__: object) -> None:
        raise OSError(99, "Cannot assign requested address")

    monkeypatch.setattr(trio, "open_tcp_listeners", fail)
    async with trio.open_nursery() as nursery:
        assert await nursery.start(partial(serve_dashboard, ScriptedSource(), port=0, key=KEY)) == ""
