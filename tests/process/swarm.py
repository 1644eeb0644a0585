"""Helpers for process tests: run a command, start a swarm on loopback, and wait for a condition."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import trio

from gossamer.cli.testnet.node_process import NodeProcess, free_ports
from gossamer.node.status import NodeStatus

WAIT_S_MAX = 240.0
"""Only a hang takes this long. On two busy cores, a node may need a minute just to start."""

SPEC = """
name = "process-test"
[model]
layers = 2
width = 64
heads = 4
context = 32
[data]
held_out_bytes = 16384
[train]
steps = {steps}
batch = 2
[exchange]
every_steps = 10
fragments = 2
[schedule]
preset = "custom"
phases = [{{ until = 1.0, merges = {merges} }}]
[merge]
wait_s_max = 10
"""


def gossamer(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
    """Run a command in a subprocess and wait for it to exit."""
    environment = {key: value for key, value in os.environ.items() if not key.startswith("GOSSAMER_")}
    return subprocess.run(
        [sys.executable, "-P", "-m", "gossamer", *map(str, arguments)],
        capture_output=True,
        text=True,
        env=environment | {"OMP_NUM_THREADS": "1"},
        timeout=WAIT_S_MAX,
        check=False,
    )


@asynccontextmanager
async def small_swarm(
    folder: Path, *, nodes: int, steps: int, merges: int = 1, first_settings: str = "", spec: str = SPEC
) -> AsyncIterator[list[NodeProcess]]:
    """Start ``nodes`` processes that bootstrap from the first one, and kill them when the block ends.

    ``first_settings`` is the content of the first node's config.toml.
    """
    spec_file = folder / "run.toml"
    spec_file.write_text(spec.format(steps=steps, merges=merges))
    swarm = [
        NodeProcess(
            folder, f"n{number}", port=port, part=f"{number}/{nodes}", spec_file=spec_file, alone=False
        )
        for number, port in enumerate(free_ports(nodes), start=1)
    ]
    swarm[0].home.create()
    swarm[0].home.config_file.write_text(first_settings)
    try:
        for node in swarm:
            node.start([swarm[0].address] if node is not swarm[0] else [])
        await until(swarm, lambda statuses: True)
        yield swarm
    finally:
        for node in swarm:
            node.kill()


async def until(
    nodes: Sequence[NodeProcess],
    condition: Callable[[list[NodeStatus]], bool],
    *,
    seconds: float = WAIT_S_MAX,
) -> list[NodeStatus]:
    """Return the statuses of ``nodes`` once all respond and ``condition`` holds. Fails after ``seconds``."""
    statuses: list[NodeStatus] = []
    with trio.move_on_after(seconds):
        while True:
            for node in nodes:
                assert node.up, f"{node.name} died: {node.log_tail()}"
                await node.refresh()
            if all(node.state not in ("starting", "killed") for node in nodes):
                statuses = [node.status for node in nodes if node.status is not None]
                if condition(statuses):
                    return statuses
            await trio.sleep(0.25)
    details = "\n".join(f"{node.name} {node.state}: {node.status}\n{node.log_tail()}" for node in nodes)
    raise AssertionError(f"not within {seconds} s:\n{details}")


def report_same_merge(statuses: Sequence[NodeStatus], height: int) -> bool:
    """Return whether all nodes report the same merge and weights, at ``height`` or later."""
    reports = [status.last_merge for status in statuses]
    if any(report is None or report.height < height for report in reports):
        return False
    return len({(report.record, report.weights_hash) for report in reports if report is not None}) == 1
