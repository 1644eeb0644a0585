"""The control socket as Windows has it: a loopback port that only the home's owner can use."""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio

from gossamer.common.private_file import create_private
from gossamer.common.system import access, sockets
from gossamer.node.daemon.control.endpoints import LOOPBACK, SECRET_BYTES, STRANGERS_MAX
from gossamer.node.daemon.control.socket import NoDaemon, ask, serve_control

REQUEST = b'{"method": "stop"}\n'


@pytest.fixture
def path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(sockets, "HAS_UNIX_SOCKETS", False)
    return tmp_path / "control.json"


@asynccontextmanager
async def serving(path: Path) -> AsyncIterator[list[object]]:
    """Yield the requests that reach the handler."""
    requests: list[object] = []

    async def stop(request: object) -> object:
        requests.append(request)
        return {"stopping": True}

    async with trio.open_nursery() as nursery:
        await nursery.start(serve_control, path, {"stop": stop})
        yield requests
        nursery.cancel_scope.cancel()


async def dial(path: Path) -> trio.SocketStream:
    return await trio.open_tcp_stream(LOOPBACK, json.loads(path.read_bytes())["port"])


async def answer_of(stream: trio.SocketStream) -> bytes:
    try:
        return await stream.receive_some()
    except trio.BrokenResourceError:
        return b""


async def test_the_owner_is_served_and_the_secrets_are_private_and_new(path: Path) -> None:
    published = set()
    for _ in range(2):
        async with serving(path):
            assert await ask(path, "stop") == {"stopping": True}
            assert access.other_readers(path) == ""
            published |= {value for value in json.loads(path.read_bytes()).values() if isinstance(value, str)}
    assert len(published) == 4
    assert list(path.parent.iterdir()) == []


@pytest.mark.parametrize("sent", [2 * REQUEST, bytes(SECRET_BYTES) + REQUEST, b""])
async def test_a_client_without_the_secret_gets_nothing(path: Path, sent: bytes) -> None:
    async with serving(path) as requests, await dial(path) as stream:
        await (stream.send_all(sent) if sent else stream.send_eof())
        assert await answer_of(stream) == b""
    assert requests == []


async def test_idle_connections_do_not_lock_the_owner_out(path: Path) -> None:
    async with serving(path):
        idle = [await dial(path) for _ in range(STRANGERS_MAX + 1)]
        assert await ask(path, "stop") == {"stopping": True}
        for stream in idle:
            await stream.aclose()


async def test_a_process_on_the_port_of_a_dead_node_receives_no_request(path: Path) -> None:
    async with serving(path):
        left_behind = json.loads(path.read_bytes())
    [listener] = await trio.open_tcp_listeners(0, host=LOOPBACK)
    create_private(path, json.dumps(left_behind | {"port": listener.socket.getsockname()[1]}).encode())
    received = bytearray()

    async def echo() -> None:
        async with await listener.accept() as stream:
            async for data in stream:
                received.extend(data)
                await stream.send_all(data)

    async with listener, trio.open_nursery() as nursery:
        nursery.start_soon(echo)
        with pytest.raises(NoDaemon):
            await ask(path, "stop")
    assert len(received) == SECRET_BYTES
    with pytest.raises(NoDaemon):
        await ask(path, "stop")


@pytest.mark.parametrize("content", [None, b"", b'{"port": 0}'])
async def test_a_missing_or_damaged_file_means_that_no_node_runs(path: Path, content: bytes | None) -> None:
    if content is not None:
        create_private(path, content)
    with pytest.raises(NoDaemon):
        await ask(path, "stop")
    async with serving(path):
        assert await ask(path, "stop") == {"stopping": True}


async def test_a_file_that_others_could_have_written_is_not_followed(path: Path, monkeypatch) -> None:
    async with serving(path) as requests:
        monkeypatch.setattr("gossamer.node.daemon.control.endpoints.other_readers", lambda _: "Everyone")
        with pytest.raises(NoDaemon):
            await ask(path, "stop")
    assert requests == []
