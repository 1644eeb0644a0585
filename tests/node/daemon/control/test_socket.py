"""The control socket: requests, replies, errors and misbehaving clients."""

import contextlib
import itertools
import json
import stat
from functools import partial
from pathlib import Path

import pytest
import trio
import trio.testing

from gossamer.common.errors import GossamerError
from gossamer.common.limits import Limits
from gossamer.node.daemon.control.socket import (
    ControlError,
    NoDaemon,
    SendPart,
    Stop,
    Streamed,
    ask,
    serve_control,
)
from gossamer.node.model.chat_request import Sample
from gossamer.node.status import MergeReport

LIMITS = Limits(control_line_bytes_max=4096, control_clients_max=2, stream_timeout_s=0.2)

MERGE = MergeReport(
    record="aa",
    height=1,
    contributors=["p"],
    weights_hash="bb",
    contributed=True,
    loss_before=2.5,
    loss_merged=2.25,
    duration_s=0.5,
)


async def stop(params: Stop) -> object:
    return {"now": params.now}


async def merge_now(_: object) -> object:
    return MERGE


async def sample(params: Sample) -> object:
    if params.prompt == "bug":
        raise RuntimeError("a bug")
    raise GossamerError("no weights yet", why="nothing was trained", fix="wait")


HANDLERS = {"stop": stop, "merge_now": merge_now, "sample": sample}


@pytest.fixture
async def path(tmp_path: Path, nursery: trio.Nursery) -> Path:
    socket_path = tmp_path / "control.sock"
    socket_path.write_text("left over by a daemon that was killed")
    await nursery.start(partial(serve_control, socket_path, HANDLERS, limits=LIMITS))
    return socket_path


async def exchange(path: Path, line: bytes) -> bytes:
    async with await trio.open_unix_socket(path) as stream:
        await stream.send_all(line)
        await stream.send_eof()
        reply = b""
        while chunk := await stream.receive_some():
            reply += chunk
        return reply


async def test_request_gets_a_typed_reply(path: Path) -> None:
    assert await ask(path, "stop", Stop(now=True)) == {"now": True}
    assert await ask(path, "stop") == {"now": False}
    assert await ask(path, "merge_now", result_type=MergeReport) == MERGE


async def test_socket_is_private_and_removed_on_exit(tmp_path: Path) -> None:
    socket_path = tmp_path / "control.sock"
    async with trio.open_nursery() as nursery:
        await nursery.start(serve_control, socket_path, HANDLERS)
        assert stat.S_IMODE(socket_path.stat().st_mode) == 0o600
        nursery.cancel_scope.cancel()
    assert not socket_path.exists()


async def test_immediate_stop_is_answered_before_exit(tmp_path: Path, nursery: trio.Nursery) -> None:
    async def serve(task_status: trio.TaskStatus[None]) -> None:
        async with trio.open_nursery() as daemon:

            async def stop(_: object) -> object:
                daemon.cancel_scope.cancel()
                return {}

            await daemon.start(serve_control, tmp_path / "control.sock", {"stop": stop})
            task_status.started()

    await nursery.start(serve)
    assert await ask(tmp_path / "control.sock", "stop", Stop(now=True)) == {}


async def test_error_keeps_its_fields_and_class_name(path: Path) -> None:
    with pytest.raises(ControlError, match="no weights yet") as caught:
        await ask(path, "sample", Sample(prompt="hello"))
    error = caught.value
    assert (error.code, error.why, error.fix) == ("GossamerError", "nothing was trained", "wait")


async def test_handler_bug_fails_only_that_request(path: Path) -> None:
    with pytest.raises(ControlError, match="RuntimeError: a bug"):
        await ask(path, "sample", Sample(prompt="bug"))
    assert await ask(path, "stop") == {"now": False}


@pytest.mark.parametrize(
    "line",
    [
        b"not json\n",
        b'{"method": "format_disk"}\n',
        b'{"method": "stop", "params": {"now": "perhaps"}}\n',
        b'{"method": "stop", "params": {"later": true}}\n',
        b'{"method": "stop", "unknown": 1}\n',
        b'{"method": "sample", "params": {"count": 0}}\n',
        b"\n",
    ],
)
async def test_malformed_request_is_rejected(path: Path, line: bytes) -> None:
    reply = json.loads(await exchange(path, line))
    assert reply["error"]["code"] == "BadRequest"
    assert await ask(path, "stop") == {"now": False}


async def test_truncated_oversized_and_idle_clients_do_not_affect_the_server(path: Path) -> None:
    assert b"error" in await exchange(path, b'{"method": "sto')
    with contextlib.suppress(trio.BrokenResourceError):  # The server may close the connection first.
        await exchange(path, b"x" * 1_000_000)
    async with await trio.open_unix_socket(path) as silent:
        assert await silent.receive_some() == b""
    assert await ask(path, "stop") == {"now": False}


async def test_clients_over_the_limit_are_disconnected(path: Path) -> None:
    async with await trio.open_unix_socket(path), await trio.open_unix_socket(path):
        with pytest.raises(ControlError, match="closed the connection"):
            await ask(path, "stop")
    await trio.testing.wait_all_tasks_blocked()
    assert await ask(path, "stop") == {"now": False}


async def test_missing_socket_raises_no_daemon(tmp_path: Path) -> None:
    with pytest.raises(NoDaemon) as caught:
        await ask(tmp_path / "absent.sock", "status")
    assert "gossamer run" in caught.value.fix


async def test_stale_socket_raises_no_daemon(tmp_path: Path) -> None:
    listener = trio.socket.socket(trio.socket.AF_UNIX, trio.socket.SOCK_STREAM)
    await listener.bind(str(tmp_path / "stale.sock"))
    listener.close()
    with pytest.raises(NoDaemon):
        await ask(tmp_path / "stale.sock", "status")


async def test_unresponsive_daemon_times_out(tmp_path: Path, nursery: trio.Nursery) -> None:
    async def never(_: object) -> object:
        await trio.sleep_forever()

    await nursery.start(serve_control, tmp_path / "control.sock", {"status": never})
    with pytest.raises(ControlError, match="did not answer status"):
        await ask(tmp_path / "control.sock", "status", timeout_s=0.05)
    nursery.cancel_scope.cancel()


async def test_streamed_reply_ends_when_the_client_leaves(tmp_path: Path, nursery: trio.Nursery) -> None:
    ended, parts = trio.Event(), []

    async def count(send: SendPart) -> None:
        try:
            for number in itertools.count():
                await send(number)
        finally:
            ended.set()

    async def chat(_: object) -> Streamed:
        return Streamed(count)

    def leave_after_many(part: int) -> None:
        parts.append(part)
        if part == 500:
            raise BrokenPipeError

    await nursery.start(serve_control, tmp_path / "control.sock", {"chat": chat})
    with pytest.raises(BrokenPipeError):
        await ask(tmp_path / "control.sock", "chat", on_part=leave_after_many)
    await ended.wait()
    assert parts == list(range(501))
