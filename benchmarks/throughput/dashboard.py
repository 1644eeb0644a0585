"""The CPU cost of the dashboard on a training node: event loop time, and generating text samples.

Two real processes form one swarm, and only one serves the dashboard. Its normal refresh, once a second, is
too cheap to measure, so it refreshes 100 times as often here. Samples are generated at the normal rate. Linux
only.
"""

import os
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import trio

from benchmarks.harness import Figure
from gossamer.cli.testnet.node_process import NodeProcess, free_ports
from gossamer.node.daemon.control.socket import ask
from gossamer.node.home.creation import prepare_home

WINDOW_S = 5.0
STEPS_BEFORE = 20
"""By this step both nodes are connected and training."""
TEXTS_S = 150.0
"""Long enough for several samples and the pauses between them."""
SPEEDUP = 100
SPEC = """
name = "dashboard-bench"
optimizer.kind = "adamw"
schedule.preset = "constant"
[data]
held_out_bytes = 4096
[train]
steps = 100000
"""
INSTRUMENTED_NODE = f"""
import sys
from gossamer.cli.main import main
from gossamer.node.daemon.dashboard import live
from gossamer.node.daemon.dashboard.local_node import LocalNodeSource
live.POLL_S, live.POLL_S_PER_MEMBER, live.IDLE_POLL_S_MAX = {1 / SPEEDUP}, 0.0, 0.0
log, write = open(sys.argv.pop(1), "a"), LocalNodeSource.generate_sample
async def timed_write(node, count):
    written = await write(node, count)
    if written is not None:
        print(written.cpu_s, file=log, flush=True)
    return written
LocalNodeSource.generate_sample = timed_write
sys.exit(main())
"""
"""Runs a node with a fast dashboard refresh that logs the CPU time of each sample to a file."""


async def measure(repeats: int = 6) -> list[Figure]:
    """Alternate windows with the dashboard closed and open, then keep it open to measure sampling."""
    with tempfile.TemporaryDirectory() as folder:
        spec_file, texts = Path(folder) / "run.toml", Path(folder) / "texts"
        spec_file.write_text(SPEC)
        measured, other = [
            NodeProcess(Path(folder), f"n{port}", port=port, part="1/1", spec_file=spec_file, alone=False)
            for port in free_ports(2)
        ]
        prepare_home(measured.home)
        environment = {key: value for key, value in os.environ.items() if not key.startswith("GOSSAMER_")}
        arguments = measured.command([])
        process = await trio.lowlevel.open_process(
            [sys.executable, "-c", INSTRUMENTED_NODE, str(texts), *arguments[arguments.index("run") :]],
            stderr=subprocess.DEVNULL,
            env=environment | {"OMP_NUM_THREADS": "1"},
        )
        try:
            other.start([measured.address])
            while other.status is None or other.status.step < STEPS_BEFORE:
                await trio.sleep(0.5)
                await other.refresh()
            baseline_pid = other.row().pid
            assert baseline_pid is not None
            url = (await ask(measured.home.control_socket, "dashboard"))["url"]
            closed, opened = [], []
            for _ in range(repeats):
                closed.append(await _extra_cpu_percent(baseline_pid, process.pid))
                async with _watching(url):
                    opened.append(await _extra_cpu_percent(baseline_pid, process.pid))
            async with _watching(url):
                before, began_s = _written_s(texts), trio.current_time()
                await trio.sleep(TEXTS_S)
                share = 100 * (_written_s(texts) - before) / (trio.current_time() - began_s)
        finally:
            other.kill()
            process.kill()
            await process.wait()
    return [
        Figure("dashboard closed", "% core", tuple(closed), at_most=0.1),
        Figure("dashboard open", "% core", tuple(opened), at_most=0.15),
        Figure("generating text samples", "% core", (share,), at_most=0.34),
    ]


def _written_s(texts: Path) -> float:
    return sum(map(float, texts.read_text().split()))


async def _extra_cpu_percent(baseline_pid: int, measured: int) -> float:
    """Return the extra event loop time of process ``measured`` at the normal refresh rate, in percent of a core."""
    began_s, before_ns = trio.current_time(), _spent_ns(measured) - _spent_ns(baseline_pid)
    await trio.sleep(WINDOW_S)
    spent_ns = _spent_ns(measured) - _spent_ns(baseline_pid) - before_ns
    return spent_ns / 1e7 / (trio.current_time() - began_s) / SPEEDUP


def _spent_ns(pid: int) -> int:
    return int(Path(f"/proc/{pid}/task/{pid}/schedstat").read_text().split()[0])


@asynccontextmanager
async def _watching(url: str) -> AsyncIterator[None]:
    """Read the dashboard's event stream during the block, as a browser would."""
    authority, _, path = url.removeprefix("http://").partition("/")
    host, _, port = authority.partition(":")

    async def read_on() -> None:
        async for _ in stream:
            pass

    async with await trio.open_tcp_stream(host, int(port)) as stream, trio.open_nursery() as nursery:
        await stream.send_all(f"GET /{path}events HTTP/1.1\r\nHost: {authority}\r\n\r\n".encode())
        await stream.receive_some()
        nursery.start_soon(read_on)
        yield
        nursery.cancel_scope.cancel()
