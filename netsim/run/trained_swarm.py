"""Train a swarm with production code on a simulated network, and measure its loss, traffic and virtual duration."""

import random
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

import torch
import trio
from msgspec import UNSET

from gossamer.common.size_policy import UNSCALED, Scale
from gossamer.netsim.scenario import WEIGHT_COPIES
from gossamer.netsim.world.determinism import SimClock, deterministic_scheduling
from gossamer.netsim.world.disk import SimDisk
from gossamer.netsim.world.gathering import starting_together
from gossamer.netsim.world.network import LinkModel, open_sim_network
from gossamer.netsim.world.queries import (
    global_weights_of,
    height_of,
    last_merge_of,
    live_weights_of,
    merge_count_of,
    settled_tokens_of,
)
from gossamer.netsim.world.world import SimMachine, World
from gossamer.node.costs import Costs
from gossamer.node.weights.mode import WeightsNode
from gossamer.training.inner.trainer import Trainer
from gossamer.training.spec.run_spec import RunSpec

STUCK_S, STUCK_STEPS, STUCK_PASSES = 600.0, 20, 20
"""A swarm is stuck after no progress for STUCK_S plus STUCK_STEPS steps plus STUCK_PASSES transfers of the weights."""
DISK_BYTES_MIN = 1 << 30


@dataclass(frozen=True, slots=True)
class LinkSpec:
    """Each machine's network link, with equal bandwidth up and down."""

    bytes_per_s: float
    latency_s: float


@dataclass(frozen=True, slots=True)
class SwarmResult:
    """``loss`` is the held-out loss of the merged model, or of the most common model if ``together`` is false."""

    loss: float
    bytes_per_node: float
    """All bytes sent, including protocol overhead."""
    peak_bytes_per_s: float
    """The bytes sent by the busiest node in its busiest second."""
    time_s: float
    """The virtual time from the first step until all nodes hold the result."""
    merges: int
    weights: torch.Tensor
    """The merged model's flat weights."""
    together: bool
    """Whether all nodes ended with the same model, and all contributed to its last merge.

    Under the adaptive schedule, a slow member may sit out the last merge, so any merge counts.
    """


class Script(Protocol):
    """Changes a swarm's world. Machines that it makes faulty are not waited for, and do not count in the result."""

    def prepare(self, world: World) -> None:
        """Called before any node starts."""

    async def run(self, world: World) -> None:
        """Runs from the first step until it returns or the honest members have finished."""


@dataclass(frozen=True, slots=True)
class _Hooks:
    progress: Callable[[int], None]
    script: Script | None


def train_swarm(
    spec: RunSpec,
    trainers: Sequence[Trainer],
    link: LinkSpec,
    *,
    seed: int,
    step_s: float | Sequence[float],
    progress: Callable[[int], None] = lambda steps: None,
    script: Script | None = None,
    model_values: int = 0,
) -> SwarmResult:
    """Run one node per trainer to the end. ``step_s`` may be per machine, and ``progress`` gets the total steps.

    With ``model_values``, the trainers stand in for a model of that size.
    """
    scale = Scale(model_values, trainers[0].layout.total) if model_values else UNSCALED
    steps_s = step_s if isinstance(step_s, Sequence) else [step_s] * len(trainers)
    with deterministic_scheduling(seed):
        hooks = _Hooks(progress, script)
        return trio.run(_train, spec, trainers, link, seed, steps_s, scale, hooks, clock=SimClock())


async def _train(
    spec: RunSpec,
    trainers: Sequence[Trainer],
    link: LinkSpec,
    seed: int,
    steps_s: Sequence[float],
    scale: Scale,
    hooks: _Hooks,
) -> SwarmResult:
    def learner(machine: SimMachine) -> Trainer:
        return trainers[machine.number]

    async with (
        open_sim_network(random.Random(seed), link=LinkModel(latency_s=link.latency_s)) as network,
        trio.open_nursery() as nursery,
    ):
        world = World(network, nursery, spec=spec, seed=seed, learners=learner, scale=scale)
        # Only the final loss is reported, so nodes evaluate only if early stopping depends on it.
        world.measures = [] if spec.train.patience is UNSET else ["curve"]
        weights_bytes = 4 * scale.up(trainers[0].layout.total)
        timeout_s = STUCK_S + STUCK_STEPS * max(steps_s) + STUCK_PASSES * weights_bytes / link.bytes_per_s
        for step_s in steps_s:
            disk = SimDisk(capacity_bytes=max(DISK_BYTES_MIN, WEIGHT_COPIES * weights_bytes))
            machine = world.add_machine(
                disk=None if scale.enlarges else disk, costs=Costs(step_s=step_s, evaluate_s=0.0)
            )
            network.set_bandwidth(
                machine.peer, up_bytes_per_s=link.bytes_per_s, down_bytes_per_s=link.bytes_per_s
            )
        if hooks.script is not None:
            hooks.script.prepare(world)
        result = await _run_to_end(world, trainers, timeout_s, hooks)
        nursery.cancel_scope.cancel()
    return result


async def _run_to_end(
    world: World, trainers: Sequence[Trainer], timeout_s: float, hooks: _Hooks
) -> SwarmResult:
    async with starting_together(world):
        await world.start_all()
    honest = [machine for machine in world.machines if machine.honest]
    nodes = [machine.weights_node for machine in honest if machine.weights_node]
    began_s = trio.current_time()
    traffic = _PeakTraffic(honest)
    async with trio.open_nursery() as nursery:

        async def watch() -> None:
            await _watch_until_stuck(nodes, traffic, timeout_s, hooks.progress)
            nursery.cancel_scope.cancel()

        nursery.start_soon(watch)
        if hooks.script is not None:
            nursery.start_soon(hooks.script.run, world)
        for node in nodes:
            await node.mode.wait_finished()
        nursery.cancel_scope.cancel()
    time_s = trio.current_time() - began_s
    traffic.sample()
    hooks.progress(sum(node.step for node in nodes))
    weights, merges, together = _majority_model(nodes)
    return SwarmResult(
        loss=trainers[0].evaluate(weights),
        bytes_per_node=sum(traffic.sent) / len(nodes),
        peak_bytes_per_s=float(traffic.peak),
        time_s=time_s,
        merges=merges,
        weights=weights,
        together=together,
    )


class _PeakTraffic:
    """Tracks the most bytes that one machine sent between two samples."""

    def __init__(self, machines: Sequence[SimMachine]) -> None:
        self._machines = machines
        self.sent = [machine.bytes_sent for machine in machines]
        self.peak = 0

    def sample(self) -> None:
        before, self.sent = self.sent, [machine.bytes_sent for machine in self._machines]
        self.peak = max(self.peak, *(now - earlier for now, earlier in zip(self.sent, before, strict=True)))


async def _watch_until_stuck(
    nodes: Sequence[WeightsNode], traffic: _PeakTraffic, timeout_s: float, progress: Callable[[int], None]
) -> None:
    """Sample traffic and report progress every second. Returns after ``timeout_s`` without a step or a merge."""
    progressed_s, reached = trio.current_time(), (0, 0)
    while trio.current_time() - progressed_s <= timeout_s:
        await trio.sleep(1.0)
        traffic.sample()
        before = reached
        reached = sum(node.step for node in nodes), sum(merge_count_of(node) for node in nodes)
        progress(reached[0])
        if reached != before:
            progressed_s = trio.current_time()


def _majority_model(nodes: Sequence[WeightsNode]) -> tuple[torch.Tensor, int, bool]:
    """Return the most widely held model, its number of merges, and whether all nodes hold and contributed to it."""
    head, holders = Counter(node.mode.merge_host.head for node in nodes).most_common(1)[0]
    holder = next(node for node in nodes if node.mode.merge_host.head == head)
    global_weights, last = global_weights_of(holder), last_merge_of(holder)
    if holder.spec.schedule.preset == "adaptive":
        all_contributed = all(settled_tokens_of(node) for node in nodes)
    else:
        all_contributed = last is not None and len(last.contributors) == len(nodes)
    return (
        live_weights_of(holder) if global_weights is None else global_weights,
        height_of(holder),
        holders == len(nodes) and all_contributed,
    )
