"""Measure the bytes that a node receives per remote probe in one-byte mode, on real sockets and in the simulator.

The model is tiny, so that many batches are sent per minute. Bytes are counted at the sockets and include
signatures, framing, encryption and anti-entropy. Idle traffic (heartbeats and keep-alives) is measured in a
swarm that has finished training, and subtracted.
"""

from __future__ import annotations

import logging
import random
import tempfile
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import structlog
import trio

from benchmarks.harness import Figure
from gossamer.cli.testnet.node_process import NodeProcess, free_ports

if TYPE_CHECKING:
    from gossamer.netsim.world.world import World

NODES = 4
SIMULATED_NODES = 16
SIMULATED_STEP_S = 0.1
"""Virtual seconds per probe."""
BYTES_PER_PROBE_MAX = {512: 2.5, 64: 6.0}
"""The target for each batch size."""
KEEP_ALIVE_MAX = 100.0
"""Bytes per second and connection."""
STEPS_MAX = 10_000_000
"""More steps than any node can take during the measurement."""
WARMUP_S = 20.0
"""Time after the nodes have connected for each probe log's broadcast tree to form."""
IDLE_S = 60.0
BATCHES = 8
"""The minimum number of batches per node in a measurement."""
PROBES = 8
"""Probes per step."""
SPEC = """
name = "record-traffic"
init = "shared"
[model]
layers = 1
width = 16
heads = 1
context = 16
[data]
held_out_bytes = 4096
[train]
steps = {steps}
batch = 1
[one_byte]
probes = {probes}
batch_records = {batch}
batch_s_max = 3600
snapshot_records = 0
log_allowance = 1073741824
"""


@dataclass(frozen=True, slots=True)
class _Counters:
    """One node's counters since it started."""

    at_s: float
    bytes_received: int
    probes: int
    """Probes applied from other nodes."""
    connections: int


_ReadCounters = Callable[[], Awaitable[list[_Counters]]]


async def measure() -> list[Figure]:
    """Measure bytes per probe at two batch sizes, and keep-alive traffic, on sockets and in the simulator."""
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING))
    figures = await _figures(f"{NODES} processes", _processes)
    return figures + await _figures(f"{SIMULATED_NODES} nodes, netsim", _simulated)


async def _figures(
    where: str, run: Callable[[int, int], Awaitable[list[tuple[_Counters, _Counters]]]]
) -> list[Figure]:
    idle = await run(1, PROBES)
    idle_rates = [_per_second(before, after) for before, after in idle]
    figures = []
    for batch, limit in BYTES_PER_PROBE_MAX.items():
        counts = await run(STEPS_MAX, batch)
        figures.append(
            Figure(
                f"bytes per probe in batches of {batch}, {where}",
                "B",
                tuple(_per_probe(pair, rate) for pair, rate in zip(counts, idle_rates, strict=True)),
                at_most=limit,
            )
        )
    keep_alive_rates = tuple(
        rate / before.connections for rate, (before, _) in zip(idle_rates, idle, strict=True)
    )
    return [
        *figures,
        Figure(f"  keep-alives per connection, {where}", "B/s", keep_alive_rates, at_most=KEEP_ALIVE_MAX),
    ]


def _per_second(before: _Counters, after: _Counters) -> float:
    return (after.bytes_received - before.bytes_received) / (after.at_s - before.at_s)


def _per_probe(pair: tuple[_Counters, _Counters], idle_per_s: float) -> float:
    before, after = pair
    received = after.bytes_received - before.bytes_received - idle_per_s * (after.at_s - before.at_s)
    return received / (after.probes - before.probes)


async def _measure_interval(
    read_counters: _ReadCounters, *, steps: int, batch: int
) -> list[tuple[_Counters, _Counters]]:
    """Return each node's counters before and after enough batches have arrived, or IDLE_S in an idle swarm."""
    before = await read_counters()
    if steps == 1:
        await trio.sleep(IDLE_S)
        return list(zip(before, await read_counters(), strict=True))
    enough = BATCHES * batch * (len(before) - 1)
    with trio.fail_after(3600):
        while True:
            await trio.sleep(5)
            after = await read_counters()
            pairs = list(zip(before, after, strict=True))
            if all(late.probes - early.probes >= enough for early, late in pairs):
                return pairs


# --- real sockets ---------------------------------------------------------------------------------------------------


async def _processes(steps: int, batch: int) -> list[tuple[_Counters, _Counters]]:
    with tempfile.TemporaryDirectory() as folder:
        spec_file = Path(folder) / "run.toml"
        spec_file.write_text(SPEC.format(probes=PROBES, steps=steps, batch=batch))
        swarm = [
            NodeProcess(
                Path(folder),
                f"n{number}",
                port=port,
                part=f"{number}/{NODES}",
                spec_file=spec_file,
                alone=False,
            )
            for number, port in enumerate(free_ports(NODES), start=1)
        ]
        try:
            for node in swarm:
                node.start([swarm[0].address] if node is not swarm[0] else [])
            await _wait_until_connected(swarm)
            await trio.sleep(WARMUP_S)
            return await _measure_interval(lambda: _read_processes(swarm), steps=steps, batch=batch)
        finally:
            for node in swarm:
                node.kill()


async def _wait_until_connected(swarm: Sequence[NodeProcess]) -> None:
    with trio.fail_after(120):
        while True:
            counts = await _read_processes(swarm)
            if all(count.connections == NODES - 1 for count in counts):
                return
            await trio.sleep(0.5)


async def _read_processes(swarm: Sequence[NodeProcess]) -> list[_Counters]:
    counts: list[_Counters] = []
    for node in swarm:
        node.status = None
        while node.status is None:
            assert node.up, node.log_tail()
            await node.refresh()
            await trio.sleep(0.05)
        status = node.status
        assert status.records is not None
        counts.append(
            _Counters(
                trio.current_time(),
                status.bytes_received,
                status.records.applied - PROBES * status.step,
                sum(peer.connected for peer in status.peers),
            )
        )
    return counts


# --- netsim -----------------------------------------------------------------------------------------------------------


async def _simulated(steps: int, batch: int) -> list[tuple[_Counters, _Counters]]:
    return await trio.to_thread.run_sync(_simulate, steps, batch)


def _simulate(steps: int, batch: int) -> list[tuple[_Counters, _Counters]]:
    from benchmarks.one_byte.synthetic_learner import synthetic_learner
    from gossamer.netsim.world.determinism import SimClock
    from gossamer.netsim.world.network import open_sim_network
    from gossamer.netsim.world.world import World
    from gossamer.node.costs import Costs
    from gossamer.training.spec.run_spec import parse_run_spec, run_id

    spec = parse_run_spec(SPEC.format(probes=PROBES, steps=steps, batch=batch))

    async def main() -> list[tuple[_Counters, _Counters]]:
        async with open_sim_network(random.Random(0)) as network, trio.open_nursery() as nursery:
            world = World(
                network,
                nursery,
                spec=spec,
                seed=0,
                learners=lambda machine: synthetic_learner(spec, run_id(spec), machine.peer),
            )
            for _ in range(SIMULATED_NODES):
                world.add_machine(costs=Costs(step_s=SIMULATED_STEP_S))
            await world.start_all()
            await trio.sleep(WARMUP_S + 2 * batch * SIMULATED_STEP_S)

            async def read_counters() -> list[_Counters]:
                return _read_simulated(world)

            try:
                return await _measure_interval(read_counters, steps=steps, batch=batch)
            finally:
                nursery.cancel_scope.cancel()

    return trio.run(main, clock=SimClock())


def _read_simulated(world: World) -> list[_Counters]:
    from gossamer.node.one_byte.mode import OneByteMode

    counts: list[_Counters] = []
    for machine in world.machines:
        node = machine.node
        assert isinstance(node.mode, OneByteMode)
        transport = node.runtime.transport
        counts.append(
            _Counters(
                trio.current_time(),
                transport.traffic().bytes_received,
                node.mode.applied.probes - PROBES * node.mode.learner.step,
                len(transport.peers()),
            )
        )
    return counts
