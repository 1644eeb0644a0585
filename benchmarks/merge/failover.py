"""Measures the time from killing one of four nodes during a merge of 10 M values until the survivors adopt it."""

from __future__ import annotations

from collections.abc import Sequence

import trio
from msgspec.structs import replace

from benchmarks.harness import Figure
from benchmarks.merge.duration import StubNode, spec_of, swarm_of
from gossamer.node.daemon.control.socket import ControlError, MergeNow

NODES = 4
SURVIVORS_S_MAX = 5.0
KILL_AFTER_S = 0.15
"""At this point in the merge, contributions are in flight and sums are not."""
SETTLE_S = 4.0
POLL_S = 0.02
AGREED_S_MAX = 120.0
NEVER = 1_000_000
"""A step count so large that only manual merges happen."""


async def measure(repeats: int = 5) -> list[Figure]:
    spec = spec_of(1, nodes=NODES, layers=8, width=320, wire="nf2")
    spec = replace(
        spec, train=replace(spec.train, steps=NEVER), exchange=replace(spec.exchange, every_steps=NEVER)
    )
    async with swarm_of(spec, NODES, StubNode) as swarm:
        height = await _merged(swarm, 0)
        took = []
        for _ in range(repeats):
            await trio.sleep(SETTLE_S)
            took.append(await _merge_with_a_death(swarm, height))
            height = await _merged(swarm, height + 1)
    return [
        Figure("one of 4 nodes killed in a merge: kill to commit", "s", tuple(took), at_most=SURVIVORS_S_MAX)
    ]


async def _merged(swarm: Sequence[StubNode], above: int) -> int:
    """Merge until all nodes have adopted a merge higher than ``above``, and return its height."""
    with trio.fail_after(AGREED_S_MAX):
        while (height := await _height(swarm)) <= above:
            await _merge_now(swarm[0])
            await trio.sleep(SETTLE_S)
    return height


async def _merge_with_a_death(swarm: Sequence[StubNode], height: int) -> float:
    survivors, victim = swarm[:-1], swarm[-1]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_merge_now, swarm[0])
        await trio.sleep(KILL_AFTER_S)
        victim.kill()
        killed_s = trio.current_time()
        await _wait_above(survivors, height)
        took_s = trio.current_time() - killed_s
    victim.start([node.address for node in survivors])
    return took_s


async def _wait_above(swarm: Sequence[StubNode], height: int) -> None:
    with trio.fail_after(AGREED_S_MAX):
        while True:
            if await _height(swarm) > height:
                return
            await trio.sleep(POLL_S)


async def _merge_now(node: StubNode) -> None:
    # This request may fail although a second attempt decides the merge, so the caller polls instead.
    try:
        await node.ask("merge_now", MergeNow())
    except ControlError as error:
        print(error.what)


async def _height(swarm: Sequence[StubNode]) -> int:
    """Return the height that all nodes have adopted, or 0 if there is none or they do not all see each other."""
    reports = []
    for node in swarm:
        await node.refresh()
        known = node.status is not None and sum(peer.state == "alive" for peer in node.status.peers)
        reports.append(
            node.status.last_merge if node.status is not None and known >= len(swarm) - 1 else None
        )
    return min(report.height if report is not None else 0 for report in reports)
