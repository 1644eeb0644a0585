"""The daemon's sd_notify messages, read from a mock of systemd's socket."""

import itertools
import os
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from gossamer.cli.commands.startup import StartupReporter
from gossamer.cli.common import CommandContext
from gossamer.node.daemon.monitoring.activity import ACTIVITY
from gossamer.node.daemon.process.service_manager import NOTIFY_EVERY_S, STATUS_CHARS_MAX, ServiceManager
from gossamer.node.home.config import NodeConfig

PID = 4711


@pytest.fixture
def manager_socket(tmp_path: Path) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        sock.bind(os.fspath(tmp_path / "notify"))
        sock.setblocking(False)
        yield sock


def datagrams(sock: socket.socket) -> Iterator[str]:
    """Yield the datagrams that have arrived."""
    while True:
        try:
            yield sock.recv(4096).decode()
        except BlockingIOError:
            return


async def notify_for(seconds: float, environ: dict[str, str], status: str = "training") -> None:
    """Notify the manager in ``environ`` for ``seconds``."""
    with trio.move_on_after(seconds):
        await ServiceManager(environ, pid=PID).run(lambda: status)


async def test_ready_comes_first_and_once(manager_socket: socket.socket, autojump_clock: MockClock) -> None:
    environ = {"NOTIFY_SOCKET": manager_socket.getsockname()}
    await notify_for(3.5 * NOTIFY_EVERY_S, environ, "training, step 5\nof 10")
    first, *rest = datagrams(manager_socket)
    assert first == "READY=1"
    assert rest == ["WATCHDOG=1\nSTATUS=training, step 5 of 10"] * 4


async def test_watchdog_is_pinged_twice_per_interval(
    manager_socket: socket.socket, autojump_clock: MockClock
) -> None:
    environ = {"NOTIFY_SOCKET": manager_socket.getsockname(), "WATCHDOG_USEC": "4000000"}
    await notify_for(9, environ | {"WATCHDOG_PID": str(PID)})
    assert sum(datagram.startswith("WATCHDOG=1") for datagram in datagrams(manager_socket)) == 5
    await notify_for(9, environ | {"WATCHDOG_PID": str(PID + 1)})  # Another process's watchdog.
    assert sum(datagram.startswith("WATCHDOG=1") for datagram in datagrams(manager_socket)) == 2


async def test_blocked_event_loop_sends_no_watchdog_pings(manager_socket: socket.socket) -> None:
    """Uses real time, to show that no background thread keeps pinging for a hung daemon."""
    environ = {"NOTIFY_SOCKET": manager_socket.getsockname(), "WATCHDOG_USEC": "100000"}
    manager = ServiceManager(environ, pid=PID)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(manager.run, lambda: "")
        await trio.sleep(0.02)
        before = list(datagrams(manager_socket))
        manager_socket.setblocking(True)
        manager_socket.settimeout(0.3)  # Blocks the event loop.
        with pytest.raises(TimeoutError):
            manager_socket.recv(4096)
        nursery.cancel_scope.cancel()
    assert len(before) == 2


async def test_abstract_socket_works_and_long_status_is_truncated(autojump_clock: MockClock) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        sock.bind("")  # Linux picks an abstract name.
        sock.setblocking(False)
        name = sock.getsockname()
        await notify_for(1, {"NOTIFY_SOCKET": "@" + name[1:].decode()}, "word " * 1000)
        _, message = datagrams(sock)
    assert len(message.partition("STATUS=")[2]) == STATUS_CHARS_MAX


@pytest.mark.parametrize(
    "environ",
    [{}, {"NOTIFY_SOCKET": ""}, {"NOTIFY_SOCKET": "vsock:2:1"}, {"NOTIFY_SOCKET": "/nowhere/at/all"}],
)
async def test_missing_manager_is_ignored(environ: dict[str, str], autojump_clock: MockClock) -> None:
    await notify_for(100, environ)


async def test_manager_that_does_not_read_does_not_block_the_daemon(
    manager_socket: socket.socket, autojump_clock: MockClock
) -> None:
    environ = {"NOTIFY_SOCKET": manager_socket.getsockname(), "WATCHDOG_USEC": "2"}
    manager, counter = ServiceManager(environ, pid=PID), itertools.count()
    with trio.move_on_after(1):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(manager.run, lambda: str(next(counter)))
            while next(counter) < 20_000:
                await trio.sleep(1e-4)
            nursery.cancel_scope.cancel()
    assert next(counter) >= 20_000


def test_a_start_asks_for_more_time_whenever_it_makes_progress(manager_socket, monkeypatch, tmp_path) -> None:
    monkeypatch.setenv("NOTIFY_SOCKET", manager_socket.getsockname())
    with StartupReporter(CommandContext(home_path=tmp_path), NodeConfig(), trains=True):
        for percent in (1, 1, 2):
            ACTIVITY.set("tokenizing", f"tokenizing: {percent}%")
    ACTIVITY.set("")
    expected = [f"EXTEND_TIMEOUT_USEC=1800000000\nSTATUS=tokenizing: {percent}%" for percent in (1, 2)]
    assert list(datagrams(manager_socket)) == expected
