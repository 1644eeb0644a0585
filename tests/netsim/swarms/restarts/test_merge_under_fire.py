"""Merges between full nodes under crashes, network partitions, stragglers, late joins, wrong sums and rival
proposers.

Each seed selects a swarm size, a merge format (two in three use the defaults of ``train new``), and
the faults injected around the first of two merges. All
checkers run: results must be bit-identical, each parent has one merge record unless part of the swarm was
unreachable for a long time, and nothing leaks. Every running member must end up with the second merge, so a
hang fails the test. The slow test also compares the first merge's duration with that of a fault-free swarm.
"""

import random
import statistics
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cache

import msgspec
import pytest
import trio

from gossamer.netsim.world.queries import last_merge_of
from gossamer.netsim.world.world import World
from gossamer.node.weights.merging.host import Adoption
from gossamer.node.weights.mode import WeightsNode
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import (
    NesterovSpec,
    OuterSpec,
    PhaseSpec,
    PlainOuterSpec,
    ScheduleSpec,
    TrainSpec,
)
from tests.netsim.checked_world import EXCHANGING, merging_every, simulate, with_merge
from tests.netsim.waiting import until

OTHER_FORMS: tuple[OuterSpec, ...] = (
    PlainOuterSpec(),
    NesterovSpec(wire="e3m0", warmup=0.5),
    NesterovSpec(wire="int8", streaming=True),
)
FIRST_S = 30.0
"""Approximate time at which the first merge is due. The second is due at twice this time."""
DONE_S = 150.0
"""Deadline for all members to hold the last merge, whatever the faults."""
EVENTS_MAX = 24
"""Upper bound on the request and reply events of one member in a merge."""
CUT_S_MAX = 20.0
"""Shorter than the time after which silent members stop counting, so a merge record cannot have two successors."""
OVERHEAD_MAX = 2.0
KINDS = ("death", "cut", "slow", "late", "lie", "rival proposers")


@dataclass(slots=True)
class Trial:
    """The swarm and faults for one seed, and the measured durations of its first merge."""

    seed: int
    kinds: tuple[str, ...]
    machines: int
    spec: RunSpec
    durations_s: list[float] = field(default_factory=list)
    liar: int | None = None
    rng: random.Random = field(init=False)

    def __post_init__(self) -> None:
        self.rng = random.Random(f"fire/{self.seed}")

    @classmethod
    def from_seed(cls, seed: int) -> Trial:
        rng = random.Random(seed)
        kinds = tuple(rng.sample(KINDS, rng.randint(1, 3)))
        spec = two_merge_spec(
            rng.choice(OTHER_FORMS) if seed % 3 == 2 else None,
            replicas=2 if "lie" in kinds else rng.randint(1, 2),
        )
        return cls(seed, kinds, rng.randint(3, 7), spec)

    async def play(self, world: World) -> None:
        """Start the swarm, inject the faults, and wait until the run finishes."""
        late = self.machines - 1 if "late" in self.kinds else None
        for number in range(self.machines):
            if number != late:
                await world.start(number, bootstrap=0 if number else None)
        for machine in world.up():
            self._time_first_merge(world, machine.number)
        async with trio.open_nursery() as faults:
            for kind in self.kinds:
                faults.start_soon(getattr(self, "_" + kind.replace(" ", "_")), world)
            await until(lambda: self._done(world), DONE_S)
            faults.cancel_scope.cancel()

    def _done(self, world: World) -> bool:
        # A member that sums incorrectly is banned, and merges alone from then on.
        nodes = [machine.weights_node for machine in world.machines if machine.number != self.liar]
        return all(node is not None and node.phase == "finished" and last_merge_of(node) for node in nodes)

    def _time_first_merge(self, world: World, number: int) -> None:
        node = world.machines[number].weights_node
        assert node is not None
        host = node.mode.merge_host
        adopted = host.adopted

        def on_adopted(adoption: Adoption) -> None:
            if adoption.record.height == 1 and adoption.contribution is not None:
                self.durations_s.append(adoption.duration_s)
            adopted(adoption)

        host.adopted = on_adopted  # type: ignore[method-assign]

    # Faults. ``play`` looks up each method by its name in KINDS.

    async def _death(self, world: World) -> None:
        """Kill one member just before or after a random merge message, and restart it later."""
        victim = self.rng.randrange(self.machines if "late" not in self.kinds else self.machines - 1)
        at = self.rng.randint(1, EVENTS_MAX)
        died = trio.Event()
        self._kill_at_event(world, victim, at, died)
        await died.wait()
        await world.machines[victim].ended.wait()
        await trio.sleep(self.rng.uniform(0.1, 20.0))
        others = [machine.number for machine in world.up()]
        await world.start(victim, bootstrap=others[0] if others else None)

    def _kill_at_event(self, world: World, victim: int, at: int, died: trio.Event) -> None:
        merger = world.machines[victim].weights_node.mode.merger  # type: ignore[union-attr]
        events = 0

        def event() -> None:
            nonlocal events
            events += 1
            if events == at:
                died.set()
                world.kill(victim)

        for name in ("_request", "_answer"):
            setattr(merger, name, tapped(getattr(merger, name), event))

    async def _cut(self, world: World) -> None:
        """Partition the network around the first merge, in one or both directions, once or repeatedly."""
        await trio.sleep(FIRST_S + self.rng.uniform(-3.0, 2.0))
        peers = [machine.peer for machine in world.machines]
        self.rng.shuffle(peers)
        split = self.rng.randint(1, len(peers) - 1)
        for _ in range(self.rng.choice([1, 1, 3])):
            cut = world.network.cut(peers[:split], peers[split:], one_way=self.rng.random() < 0.3)
            await trio.sleep(self.rng.uniform(0.2, CUT_S_MAX / 3))
            world.network.heal([cut])
            await trio.sleep(self.rng.uniform(0.2, 3.0))

    async def _slow(self, world: World) -> None:
        """Make one member up to ten times slower and limit its bandwidth."""
        machine = self.rng.choice(world.machines)
        machine.compute.slowness = self.rng.uniform(3.0, 10.0)
        world.network.set_bandwidth(machine.peer, up_bytes_per_s=2e4, down_bytes_per_s=2e4)
        await trio.sleep(FIRST_S + 5)
        machine.compute.slowness = 1.0

    async def _late(self, world: World) -> None:
        """Start one member during the first merge."""
        await trio.sleep(FIRST_S + self.rng.uniform(-2.0, 3.0))
        others = [machine.number for machine in world.up()]
        await world.start(self.machines - 1, bootstrap=others[0] if others else None)

    async def _lie(self, world: World) -> None:
        """Make one partition owner compute sums that differ from its co-owners' sums."""
        machine = self.rng.choice(world.up())
        self.liar, node = machine.number, machine.weights_node
        assert node is not None
        values = node.mode.merge_host.values
        original = values._summing

        def wrong_summing(*arguments: object) -> object:
            summing = original(*arguments)  # type: ignore[arg-type]
            averages = summing.averages
            summing.averages = lambda inputs: ((at, values * 1.01) for at, values in averages(inputs))  # type: ignore[method-assign]
            return summing

        values._summing = wrong_summing  # type: ignore[method-assign, assignment]
        await trio.sleep(0)

    async def _rival_proposers(self, world: World) -> None:
        """Make several members propose at once, out of turn."""
        await trio.sleep(FIRST_S + self.rng.uniform(-1.0, 1.0))
        for machine in world.up():
            node = machine.weights_node
            if node is not None and self.rng.random() < 0.6:
                node.mode.merger._rotation.turn_s = lambda *_, **__: 0.0  # type: ignore[method-assign]
                self._restore_turns(node)

    def _restore_turns(self, node: WeightsNode) -> None:
        node.mode.merger.merge_now()
        del node.mode.merger._rotation.turn_s
        node.mode.merger.merge_now()


def tapped(call: Callable[..., object], event: Callable[[], None]) -> Callable[..., object]:
    """Wrap ``call`` so that ``event`` runs before and after it."""

    async def tap(*arguments: object, **keywords: object) -> object:
        event()
        await trio.lowlevel.checkpoint()
        reply = await call(*arguments, **keywords)  # type: ignore[misc]
        event()
        await trio.lowlevel.checkpoint()
        return reply

    return tap


def two_merge_spec(outer: OuterSpec | None, *, replicas: int) -> RunSpec:
    """Return a run spec with two merges. It has the default algorithm, unless an ``outer`` optimizer is given."""
    if outer is None:
        spec = with_merge(merging_every(FIRST_S), replicas=replicas)
        return msgspec.structs.replace(spec, train=msgspec.structs.replace(spec.train, steps=600))
    return msgspec.structs.replace(
        EXCHANGING,
        init="shared" if outer == OTHER_FORMS[1] else "per-peer",
        train=TrainSpec(steps=600),
        schedule=ScheduleSpec(preset="custom", phases=(PhaseSpec(until=1.0, merges=2),)),
        merge=msgspec.structs.replace(EXCHANGING.merge, replicas=replicas),
        outer=outer,
    )


@cache
def baseline_duration_s(machines: int, spec: RunSpec) -> float:
    """Return the duration of the first merge in an equivalent swarm without faults."""
    trial = Trial(0, (), machines, spec)
    assert simulate(trial.play, machines=machines, spec=trial.spec) == []
    return statistics.median(trial.durations_s)


def run_trials(seeds: range) -> list[Trial]:
    """Run and check every seed, and return the trials in which the first merge could be timed."""
    trials = []
    for seed in seeds:
        trial = Trial.from_seed(seed)
        failures = simulate(trial.play, machines=trial.machines, seed=seed, spec=trial.spec)
        unexpected = [failure for failure in failures if not expected(failure.checker, trial)]
        assert not unexpected, f"seed {seed}, {trial.machines} nodes, {trial.kinds}: {unexpected}"
        trials.append(trial)
    # There is no timing if every member that was in the first merge from its start has died.
    timed = [trial for trial in trials if trial.durations_s]
    assert len(timed) > 0.9 * len(seeds)
    return timed


def overhead(trial: Trial) -> float:
    """Return the first merge's duration as a multiple of the fault-free duration."""
    return statistics.median(trial.durations_s) / baseline_duration_s(trial.machines, trial.spec)


def expected(checker: str, trial: Trial) -> bool:
    """Return whether ``checker`` may fail because a member sums incorrectly and can be banned for it."""
    return "lie" in trial.kinds and checker in (
        "honest-not-banned",
        "exact-average",
        "exact-updates",
        "membership",
    )


@pytest.mark.timeout(600)
def test_merges_survive_faults() -> None:
    run_trials(range(2))


@pytest.mark.timeout(600)
def test_large_model_merges_survive_faults(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossamer.node.estimates.write_sizes.LARGE_STATE_BYTES", 1)
    run_trials(range(12, 14))


@pytest.mark.slow
@pytest.mark.timeout(7200)
def test_merges_survive_faults_with_bounded_overhead() -> None:
    # Nearly half of the seeds exceed OVERHEAD_MAX, so the median of a smaller sample would be flaky.
    overheads = [overhead(trial) for trial in run_trials(range(500))]
    deciles = [round(value, 2) for value in statistics.quantiles(overheads, n=10)]
    print(f"{len(overheads)} seeds, overhead {statistics.median(overheads):.2f} times, deciles {deciles}")
    assert statistics.median(overheads) < OVERHEAD_MAX
