"""Helpers for process tests: run a command, start a swarm on loopback, and wait for a condition."""

import json
import os
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

import trio

from gossamer.cli.testnet.node_process import NodeProcess, free_ports
from gossamer.node.home.folder import Home
from gossamer.node.status import NodeStatus
from gossamer.training.spec.run_spec import RECIPE

WAIT_S_MAX = 240.0
"""Only a hang takes this long. On two busy cores, a node may need a minute just to start."""

ENDLESS = 200_000
"""More steps than any test has time for."""

_TINY_RUN = f"""
name = "process-test"
model.layers = 1
model.width = 32
model.heads = 2
model.context = 32
data.held_out_bytes = 4096
train.steps = {ENDLESS}
train.batch = 2
exchange.every_steps = 10
merge.wait_s_max = 10
"""
SPEC = _TINY_RUN + f"recipe = {RECIPE}\n"
"""The defaults of ``train new``. Members merge about once a second, and a node alone every two seconds."""
ON_REQUEST = SPEC.replace("every_steps = 10", "every_steps = 100_000")
"""No merge comes due during a test."""
FOR_STRANGERS = SPEC + 'merge.replicas = 2\nmerge.newcomers = "earned"\n'
"""It may be started with ``--public``."""
EXCHANGING = (
    SPEC.replace("layers = 1", "layers = 2")
    + 'init = "per-peer"\nexchange.fragments = 2\nschedule.preset = "constant"\nouter.kind = "none"\n'
    + 'optimizer.kind = "adamw"\nmerge.robust = false\n'
)
"""Gossip exchanges, and one plain average at the end."""


def pace_trainers(patch) -> None:
    """Make the trainers that are started from now on wait before each step."""
    patch.setenv("PYTHONPATH", str(Path(__file__).with_name("paced")), prepend=os.pathsep)


def with_steps(steps: int, spec: str = SPEC) -> str:
    return spec.replace(str(ENDLESS), str(steps))


def gossamer(
    *arguments: str | Path, namespace: str | None = None, variables=()
) -> subprocess.CompletedProcess[str]:
    """Run a command in a subprocess, optionally in a network namespace, and wait for it to exit."""
    within = [] if namespace is None else ["ip", "netns", "exec", namespace]
    environment = {key: value for key, value in os.environ.items() if not key.startswith("GOSSAMER_")}
    return subprocess.run(
        [*within, sys.executable, "-P", "-m", "gossamer", *map(str, arguments)],
        capture_output=True,
        text=True,
        env=environment | {"OMP_NUM_THREADS": "1"} | dict(variables),
        timeout=WAIT_S_MAX,
        check=False,
    )


@contextmanager
def node_processes(folder: Path, *, nodes: int, spec: str = SPEC) -> Iterator[list[NodeProcess]]:
    """Yield nodes that are not started yet, and kill them when the block ends."""
    spec_file = folder / "run.toml"
    spec_file.write_text(spec)
    swarm = [
        NodeProcess(
            folder, f"n{number}", port=port, part=f"{number}/{nodes}", spec_file=spec_file, alone=False
        )
        for number, port in enumerate(free_ports(nodes), start=1)
    ]
    try:
        yield swarm
    finally:
        for node in swarm:
            node.kill()


@asynccontextmanager
async def small_swarm(folder: Path, *, nodes: int, spec: str = SPEC) -> AsyncIterator[list[NodeProcess]]:
    """Start ``nodes`` processes that bootstrap from the first one, and kill them when the block ends."""
    with node_processes(folder, nodes=nodes, spec=spec) as swarm:
        for node in swarm:
            node.start([swarm[0].address] if node is not swarm[0] else [])
        await until(swarm, lambda statuses: True)
        yield swarm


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


def merged_together(statuses: Sequence[NodeStatus], height: int = 1) -> bool:
    """Return whether the nodes report the same merge, at ``height`` or later, and are its only contributors."""
    peers = sorted(status.peer for status in statuses)
    return report_same_merge(statuses, height) and sorted(statuses[0].last_merge.contributors) == peers


async def next_merge(nodes: Sequence[NodeProcess]) -> list[NodeStatus]:
    """Return the statuses of ``nodes`` once they, and no others, have contributed to a new merge."""
    merges = [status.last_merge for status in await until(nodes, lambda statuses: True)]
    height = max(merge.height if merge else 0 for merge in merges)
    return await until(nodes, lambda statuses: merged_together(statuses, height + 1))


async def handed_over(home: Home, collect: Callable[[], object]) -> dict[str, object]:
    """Return the output of ``gossamer stop --hand-over``. ``collect`` reaps the node, as a service manager does."""

    async def keep_collecting() -> None:
        while True:
            collect()
            await trio.sleep(0.1)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(keep_collecting)
        result = await trio.to_thread.run_sync(
            lambda: gossamer("stop", "--hand-over", "--json", "--home", home.data_folder)
        )
        nursery.cancel_scope.cancel()
    assert result.returncode == 0, result.stderr
    return json.loads(result.stdout)
