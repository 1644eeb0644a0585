"""Clients of a real node: ``gossamer top``, and slow readers of its metrics."""

import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import msgspec
import trio

from gossamer.cli.testnet.node_process import NodeProcess
from gossamer.cli.views.top import TopSnapshot


@asynccontextmanager
async def top_of(node: NodeProcess) -> AsyncIterator[AsyncIterator[TopSnapshot]]:
    """Stream the output of ``gossamer top --json`` for ``node``."""
    command = [sys.executable, "-P", "-m", "gossamer", "top", "--json", "--home", str(node.home.data_folder)]
    process = await trio.lowlevel.open_process(command, stdout=subprocess.PIPE)

    async def moments() -> AsyncIterator[TopSnapshot]:
        received = b""
        async for chunk in process.stdout:
            *lines, received = (received + chunk).split(b"\n")
            for line in lines:
                yield msgspec.json.decode(line, type=TopSnapshot)

    try:
        yield moments()
    finally:
        process.kill()
        await process.wait()


async def hold_open(port: int, byte_every_s: float) -> None:
    """Send a request one byte at a time forever, and reconnect whenever the server hangs up."""
    while True:
        try:
            async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
                while True:
                    await stream.send_all(b"G")
                    await trio.sleep(byte_every_s)
        except OSError:
            await trio.sleep(byte_every_s)
        except trio.BrokenResourceError:
            continue
