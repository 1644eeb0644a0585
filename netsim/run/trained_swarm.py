"""A swarm that really trains over simulated lines: what it learns, what it sends and how long it takes.

Owns the way from the first step to the last merge. Nodes and trainers are the product's own; only the machines and the
network between them are simulated, so time is virtual: a step takes what the caller says. Bytes are counted where the
simulated network takes them. Never chooses what is trained, and compares nothing.
"""

from __future__ import annotations

import random
import statistics
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch
import trio

from gossamer.netsim.scenario import WEIGHTS_HELD
from gossamer.netsim.world.determinism import SimClock, deterministic_scheduling
from gossamer.netsim.world.disk import SimDisk
from gossamer.netsim.world.network import LinkModel, open_sim_network
from gossamer.netsim.world.world import Machine, World
from gossamer.node.checkpoints import Checkpoints
from gossamer.node.costs import Costs
from gossamer.node.weights.gossip_node import GossipNode
from gossamer.training.inner.learner import SliceReport
from gossamer.training.inner.trainer import Trainer
from gossamer.training.spec.run_spec import RunSpec

QUICK_BYTES = 4096
"""Of held-out text, where nodes measure for themselves: here only the last figure counts."""
STUCK_S, STUCK_STEPS, STUCK_PASSES = 600.0, 20, 20
"""A swarm in which nobody comes any further for so long is given up; beside that, for as long as so many steps take,
and so many times all weights over a line."""
DISK_BYTES_MIN = 1 << 30
LOCALS_EXAMINED = 3
"""Nodes whose own models are measured before the last merge."""


class Examined(Trainer):
    """The daemon's trainer, which measures less on the way, and remembers what it came to by itself."""

    own: torch.Tensor | None = None
    """Its weights after the last step, before the last merge."""

    def run_slice(self, steps: int) -> SliceReport:
        """As the daemon's."""
        report = super().run_slice(steps)
        if self.step == self.spec.train.steps:
            self.own = self.read()
        return report

    def evaluate(self, values: torch.Tensor | None = None, *, bytes_max: int | None = None) -> float:
        """As the daemon's, on a little text."""
        return super().evaluate(values, bytes_max=bytes_max or QUICK_BYTES)

    def examine(self, values: torch.Tensor | None = None) -> float:
        """On all of it."""
        return super().evaluate(values)


@dataclass(frozen=True, slots=True)
class Line:
    """What connects each machine: the same up and down."""

    bytes_per_s: float
    latency_s: float


@dataclass(frozen=True, slots=True)
class Start:
    """What all nodes begin with: a checkpoint, and the step that it is of."""

    step: int
    state: bytes


@dataclass(frozen=True, slots=True)
class Course:
    """How it went. ``loss`` is held out, of the merged model, or of what most came to where ``together`` is false."""

    loss: float
    bytes_per_node: float
    """Sent, everything included."""
    peak_bytes_per_s: float
    """By the busiest node in its busiest second."""
    time_s: float
    """Virtual, from the first step until all nodes hold the result."""
    merges: int
    local_loss: float
    """Mean over some nodes, of their own models before the last merge; of one that was too slow, after it."""
    weights: torch.Tensor
    """Of the merged model, flat."""
    together: bool
    """Whether all ended with one model, and something from everybody is in its last merge."""


def train_swarm(
    spec: RunSpec,
    trainers: Sequence[Examined],
    line: Line,
    *,
    seed: int,
    step_s: float | Sequence[float],
    start: Start | None = None,
    progress: Callable[[int], None] = lambda steps: None,
) -> Course:
    """One node for each of ``trainers``, until the run is over. ``progress`` is told how many steps all have taken.

    ``step_s``: how long a step takes on all machines, or on each.
    """
    steps_s = step_s if isinstance(step_s, Sequence) else [step_s] * len(trainers)
    with deterministic_scheduling(seed):
        return trio.run(_train, spec, trainers, line, seed, steps_s, start, progress, clock=SimClock())


async def _train(
    spec: RunSpec,
    trainers: Sequence[Examined],
    line: Line,
    seed: int,
    steps_s: Sequence[float],
    start: Start | None,
    progress: Callable[[int], None],
) -> Course:
    def learner(machine: Machine) -> Examined:
        trainer = trainers[machine.number]
        if start is not None:
            # What all begin with, so that the first merge is a difference from it.
            trainer.load(start.state)
        return trainer

    async with (
        open_sim_network(random.Random(seed), link=LinkModel(latency_s=line.latency_s)) as network,
        trio.open_nursery() as nursery,
    ):
        world = World(network, nursery, spec=spec, seed=seed, learners=learner)
        weights_bytes = 4 * trainers[0].layout.total
        patience_s = STUCK_S + STUCK_STEPS * max(steps_s) + STUCK_PASSES * weights_bytes / line.bytes_per_s
        for step_s in steps_s:
            disk = SimDisk(capacity_bytes=max(DISK_BYTES_MIN, WEIGHTS_HELD * weights_bytes))
            machine = world.add_machine(disk=disk, costs=Costs(step_s=step_s, evaluate_s=0.0))
            network.set_line(machine.peer, up_bytes_per_s=line.bytes_per_s, down_bytes_per_s=line.bytes_per_s)
            if start is not None:
                await Checkpoints(machine.disk).save(start.step, start.state)
        course = await _watched(world, trainers, patience_s, progress)
        nursery.cancel_scope.cancel()
    return course


async def _watched(
    world: World, trainers: Sequence[Examined], patience_s: float, progress: Callable[[int], None]
) -> Course:
    nodes = [node for node in await world.start_all() if isinstance(node, GossipNode)]
    began_s = moved_s = trio.current_time()
    sent, peak, reached = [0] * len(nodes), 0.0, (0, 0)
    while not all(node.phase == "finished" for node in nodes):
        await trio.sleep(1.0)
        now = [machine.bytes_sent for machine in world.machines]
        peak = max(peak, *(after - before for after, before in zip(now, sent, strict=True)))
        sent = now
        before, reached = (
            reached,
            (sum(node.step for node in nodes), sum(node.merges.count for node in nodes)),
        )
        progress(reached[0])
        if reached != before:
            moved_s = trio.current_time()
        elif trio.current_time() - moved_s > patience_s:
            break
    time_s = trio.current_time() - began_s
    weights, merges, together = _come_to(nodes)
    return Course(
        loss=trainers[0].examine(weights),
        bytes_per_node=sum(sent) / len(nodes),
        peak_bytes_per_s=float(peak),
        time_s=time_s,
        merges=merges,
        local_loss=statistics.fmean(trainer.examine(trainer.own) for trainer in trainers[:LOCALS_EXAMINED]),
        weights=weights,
        together=together,
    )


def _come_to(nodes: Sequence[GossipNode]) -> tuple[torch.Tensor, int, bool]:
    """The model that most hold, after how many merges, and whether it is everybody's."""
    head, holders = Counter(node.merge_host.head for node in nodes).most_common(1)[0]
    one = next(node for node in nodes if node.merge_host.head == head)
    anchor, last = one.merge_host.anchor, one.merges.last
    together = holders == len(nodes) and last is not None and len(last.contributors) == len(nodes)
    return one.trainer.read() if anchor is None else anchor, one.merger.head_height, together
