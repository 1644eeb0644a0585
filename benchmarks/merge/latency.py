"""Measure the fixed cost of a merge in the simulator: its delay, its period, its traffic and its disk writes.

Production nodes with the quadratic learner merge back to back on home connections. Times are virtual, so the
figures do not depend on this machine. Run ``python -m benchmarks.merge.latency``.
"""

import argparse
import random
import statistics
from collections.abc import Callable
from dataclasses import dataclass, field

import structlog
import torch
import trio

from gossamer.gossip.notifier import ChangeNotifier
from gossamer.netsim.learners.quadratic import Quadratic, QuadraticProblem
from gossamer.netsim.world.determinism import SimClock, deterministic_scheduling
from gossamer.netsim.world.disk import SimDisk
from gossamer.netsim.world.network import LinkModel, open_sim_network
from gossamer.netsim.world.patching import replace_method
from gossamer.netsim.world.world import SimMachine, World
from gossamer.node.costs import Costs
from gossamer.node.weights.merging.host import Adoption
from gossamer.training.spec.defaults import default_run
from gossamer.training.spec.run_spec import RunSpec, run_id
from gossamer.training.spec.sections import (
    ExchangeSpec,
    NesterovSpec,
    SchedulePreset,
    ScheduleSpec,
    TrainSpec,
)

BYTES_PER_S, LATENCY_S = 20e6 / 8, 0.03
WARM_UP_MERGES = 3
"""Measurement starts after this many consecutive merges of all members."""
TIMEOUT_S = 600.0


@dataclass(frozen=True, slots=True)
class Case:
    members: int
    values: int
    is_compressed: bool = True
    """NF2 if true. Otherwise fp32, which gives a large model's traffic for a fifteenth of the arithmetic."""
    step_s: float = 0.1
    merges: int = 8


CASES = (
    Case(2, 200_000),
    Case(4, 200_000),
    Case(8, 200_000),
    Case(4, 1_200_000),
    Case(4, 2_750_000, is_compressed=False, merges=2),
)


@dataclass(frozen=True, slots=True)
class MergeCost:
    """Means per merge and member."""

    contribution_bytes: int
    payload_bytes: float
    """What an ideal all-reduce sends."""
    sent_bytes: float
    delay_s: float
    """From the snapshot to the adoption."""
    period_s: float
    writes: float
    written_bytes: float


@dataclass(slots=True)
class _Sample:
    at_s: float
    delay_s: float
    sent_bytes: int
    writes: int
    written_bytes: int


class _CountingDisk(SimDisk):
    """Counts the files that merges write. Checkpoints follow the clock, not the merges."""

    writes = written_bytes = 0

    async def write_atomic(self, path: str, data: bytes | memoryview, *, sync: bool = True) -> None:
        if not path.startswith("checkpoints/"):
            self.writes += 1
            self.written_bytes += len(data)
        await super().write_atomic(path, data, sync=sync)


@dataclass(slots=True)
class _Probe:
    """Takes a sample whenever a member adopts a merge."""

    machine: SimMachine
    disk: _CountingDisk
    members: int
    samples: list[_Sample] = field(default_factory=list)
    sampled: ChangeNotifier = field(default_factory=ChangeNotifier)
    snapshot_s: float = 0.0

    def attach(self) -> None:
        assert self.machine.weights_node is not None
        mode = self.machine.weights_node.mode
        # Skip the copies kept for a rollback: they are frequent in these first merges, but rare later in a run.
        replace_method(mode.defense.rollbacks.kept.offer, lambda *_: None)
        host = mode.merge_host
        snapshot, adopted = host.contributions.snapshot, host.adopted

        def timed_snapshot(_: object) -> Callable[[], torch.Tensor]:
            self.snapshot_s = trio.current_time()
            return snapshot()

        def sampled(_: object, adoption: Adoption) -> None:
            now_s, disk = trio.current_time(), self.disk
            delay_s = now_s - self.snapshot_s
            if len(adoption.record.contributors) < self.members and len(self.samples) < WARM_UP_MERGES:
                self.samples.clear()
                return adopted(adoption)
            self.samples.append(
                _Sample(now_s, delay_s, self.machine.bytes_sent, disk.writes, disk.written_bytes)
            )
            self.sampled.notify()
            return adopted(adoption)

        replace_method(snapshot, timed_snapshot)
        replace_method(adopted, sampled)


def measure(case: Case, preset: SchedulePreset, *, seed: int = 0) -> MergeCost:
    with deterministic_scheduling(seed), torch.inference_mode():
        return trio.run(_measure, case, preset, seed, clock=SimClock())


async def _measure(case: Case, preset: SchedulePreset, seed: int) -> MergeCost:
    spec = RunSpec(
        name="latency",
        init="shared",
        train=TrainSpec(steps=4000),
        schedule=ScheduleSpec(preset=preset),
        exchange=ExchangeSpec(every_steps=1),
        merge=default_run("run").merge,
        outer=NesterovSpec(rate=1.0, momentum=0.3, wire="nf2" if case.is_compressed else "fp32"),
    )
    problem = QuadraticProblem(dimension=case.values, noise=0.0, learning_rate=0.002)
    rng = random.Random(seed)

    def learner(machine: SimMachine) -> Quadratic:
        part = machine.number + 1, case.members
        return Quadratic(spec, problem, run=run_id(spec), peer=machine.peer, part=part)

    async with (
        open_sim_network(rng, link=LinkModel(latency_s=LATENCY_S)) as network,
        trio.open_nursery() as nursery,
    ):
        world = World(network, nursery, spec=spec, seed=seed, learners=learner)
        probes = []
        for _ in range(case.members):
            # Real members do not step in unison.
            costs = Costs(step_s=case.step_s * rng.uniform(0.97, 1.03), evaluate_s=0.0)
            disk = _CountingDisk()
            probes.append(_Probe(world.add_machine(disk=disk, costs=costs), disk, case.members))
            network.set_bandwidth(
                probes[-1].machine.peer, up_bytes_per_s=BYTES_PER_S, down_bytes_per_s=BYTES_PER_S
            )
        await world.start_all()
        for probe in probes:
            probe.attach()
        with trio.fail_after(TIMEOUT_S):
            for probe in probes:
                while len(probe.samples) < WARM_UP_MERGES + case.merges:
                    await probe.sampled.wait()
        node = world.machines[0].weights_node
        assert node is not None
        nursery.cancel_scope.cancel()
    return _summarize(case, sum(node.mode.merge_host.shape.updates), probes)


def _summarize(case: Case, contribution_bytes: int, probes: list[_Probe]) -> MergeCost:
    runs = [probe.samples[WARM_UP_MERGES - 1 : WARM_UP_MERGES + case.merges] for probe in probes]

    def per_merge(total: Callable[[_Sample], float]) -> float:
        return statistics.fmean(total(run[-1]) - total(run[0]) for run in runs) / case.merges

    return MergeCost(
        contribution_bytes=contribution_bytes,
        payload_bytes=2 * contribution_bytes * (case.members - 1) / case.members,
        sent_bytes=per_merge(lambda sample: sample.sent_bytes),
        delay_s=statistics.fmean(sample.delay_s for run in runs for sample in run[1:]),
        period_s=per_merge(lambda sample: sample.at_s),
        writes=per_merge(lambda sample: sample.writes),
        written_bytes=per_merge(lambda sample: sample.written_bytes),
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--preset", choices=("adaptive", "every"), default="adaptive")
    parser.add_argument("--seed", type=int, default=0)
    arguments = parser.parse_args()
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
    torch.set_num_threads(1)
    print("members  contribution  wire time     delay    period    overhead  files   written")
    for case in CASES:
        cost = measure(case, arguments.preset, seed=arguments.seed)
        print(
            f"{case.members:7} {cost.contribution_bytes / 1e3:10.0f} kB {cost.payload_bytes / BYTES_PER_S:8.3f} s"
            f" {cost.delay_s:7.3f} s {cost.period_s:7.3f} s {(cost.sent_bytes - cost.payload_bytes) / 1e3:8.1f} kB"
            f" {cost.writes:6.1f} {cost.written_bytes / 1e3:6.0f} kB",
            flush=True,
        )


if __name__ == "__main__":
    main()
