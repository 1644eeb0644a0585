"""What the page to look at costs a node that trains: processor time of its event loop, beside that of a node without a
page, and of what its model writes.

Both are real processes, one swarm. The page is made a hundred times as often as it is for people, because once a second
is less than can be measured; texts are written as often as always. Linux only.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import trio

from benchmarks.harness import Figure
from gossamer.cli.commands.node import prepare_home
from gossamer.cli.testnet.node_process import NodeProcess, free_ports
from gossamer.node.daemon.control.socket import ask

WINDOW_S = 5.0
STEPS_BEFORE = 20
"""By then both nodes have met and train."""
TEXTS_S = 150.0
"""Some texts, with the pauses after them."""
TIMES = 100
SPEC = """
name = "dashboard-bench"
[data]
held_out_bytes = 4096
[train]
steps = 100000
"""
OFTEN = f"""
import sys
from gossamer.cli.main import main
from gossamer.node.daemon.dashboard import live
from gossamer.node.daemon.dashboard.local_node import OwnNode
live.LOOK_EVERY_S, live.LOOK_S_PER_MEMBER, live.UNSEEN_S_MAX = {1 / TIMES}, 0.0, 0.0
told, write = open(sys.argv.pop(1), "a"), OwnNode.write
async def tell(node, count):
    written = await write(node, count)
    if written is not None:
        print(written.cpu_s, file=told, flush=True)
    return written
OwnNode.write = tell
sys.exit(main())
"""
"""A node that notes, in a file, what each text takes of a processor."""


async def measure(repeats: int = 6) -> list[Figure]:
    """Windows with the page closed and open, in turn; then one that stays open."""
    with tempfile.TemporaryDirectory() as folder:
        spec_file, texts = Path(folder) / "run.toml", Path(folder) / "texts"
        spec_file.write_text(SPEC)
        seen, other = [
            NodeProcess(Path(folder), f"n{port}", port=port, part="1/1", spec_file=spec_file, alone=False)
            for port in free_ports(2)
        ]
        prepare_home(seen.home)
        environment = {key: value for key, value in os.environ.items() if not key.startswith("GOSSAMER_")}
        arguments = seen.command([])
        process = await trio.lowlevel.open_process(
            [sys.executable, "-c", OFTEN, str(texts), *arguments[arguments.index("run") :]],
            stderr=subprocess.DEVNULL,
            env=environment | {"OMP_NUM_THREADS": "1"},
        )
        try:
            other.start([seen.address])
            while other.status is None or other.status.step < STEPS_BEFORE:
                await trio.sleep(0.5)
                await other.look()
            without = other.row().pid
            assert without is not None
            url = (await ask(seen.home.control_socket, "dashboard"))["url"]
            closed, opened = [], []
            for _ in range(repeats):
                closed.append(await _more_than(without, process.pid))
                async with _looking_at(url):
                    opened.append(await _more_than(without, process.pid))
            async with _looking_at(url):
                before, began_s = _written_s(texts), trio.current_time()
                await trio.sleep(TEXTS_S)
                share = 100 * (_written_s(texts) - before) / (trio.current_time() - began_s)
        finally:
            other.kill()
            process.kill()
            await process.wait()
    return [
        Figure("a page that nobody has open", "% core", tuple(closed), at_most=0.1),
        Figure("a page that somebody has open", "% core", tuple(opened), at_most=0.15),
        Figure("what the model writes for it", "% core", (share,), at_most=0.34),
    ]


def _written_s(texts: Path) -> float:
    return sum(map(float, texts.read_text().split()))


async def _more_than(without: int, seen: int) -> float:
    """How much more of a core the event loop of the process ``seen`` takes for its page, in percent."""
    began_s, before_ns = trio.current_time(), _spent_ns(seen) - _spent_ns(without)
    await trio.sleep(WINDOW_S)
    spent_ns = _spent_ns(seen) - _spent_ns(without) - before_ns
    return spent_ns / 1e7 / (trio.current_time() - began_s) / TIMES


def _spent_ns(pid: int) -> int:
    return int(Path(f"/proc/{pid}/task/{pid}/schedstat").read_text().split()[0])


@asynccontextmanager
async def _looking_at(url: str) -> AsyncIterator[None]:
    """Read the page's events meanwhile, as a browser does."""
    place, _, path = url.removeprefix("http://").partition("/")
    host, _, port = place.partition(":")

    async def read_on() -> None:
        async for _ in stream:
            pass

    async with await trio.open_tcp_stream(host, int(port)) as stream, trio.open_nursery() as nursery:
        await stream.send_all(f"GET /{path}events HTTP/1.1\r\nHost: {place}\r\n\r\n".encode())
        await stream.receive_some()
        nursery.start_soon(read_on)
        yield
        nursery.cancel_scope.cancel()
