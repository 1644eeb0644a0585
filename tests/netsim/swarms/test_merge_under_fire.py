"""Global merges while members die at any message, are cut off, slow, late, lying or of two minds: whole nodes, checked.

Each seed draws a swarm, one of the forms that merges come in, and what goes wrong around the first of its two merges.
All checkers look on: equal bits, one record for each parent unless a part was unheard for long, no leak. In the end
everybody that is up must hold the second merge, so nothing may hang; and the slow test compares what the first one
took with the same swarm in peace.
"""

import random
import statistics
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cache

import msgspec
import pytest
import trio

from gossamer.netsim.world.world import World
from gossamer.node.weights import merge_host, recovery
from gossamer.node.weights.gossip_node import GossipNode
from gossamer.node.weights.merge_host import Adoption
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import (
    NesterovSpec,
    OuterSpec,
    PhaseSpec,
    PlainOuterSpec,
    ScheduleSpec,
    TrainSpec,
)
from tests.netsim.checked_world import SPEC, simulate

FORMS: tuple[OuterSpec, ...] = (
    PlainOuterSpec(),
    NesterovSpec(wire="e3m0", warmup=0.5),
    NesterovSpec(wire="int8", streaming=True),
)
FIRST_S = 30.0
"""When the first merge is due, about; the second one twice as late."""
DONE_S = 150.0
"""By when everybody must hold the last one, whatever happened."""
EVENTS_MAX = 24
"""A member asks and is asked less often in a merge."""
CUT_S_MAX = 20.0
"""Less than after which members stop counting: no two records may follow one."""
OVERHEAD_MAX = 2.0
KINDS = ("death", "cut", "slow", "late", "lie", "two minds")


@dataclass(slots=True)
class Fire:
    """One seed: the swarm, what goes wrong, and what its first merge took."""

    seed: int
    kinds: tuple[str, ...]
    machines: int
    spec: RunSpec
    took_s: list[float] = field(default_factory=list)
    liar: int | None = None
    rng: random.Random = field(init=False)

    def __post_init__(self) -> None:
        self.rng = random.Random(f"fire/{self.seed}")

    @classmethod
    def drawn(cls, seed: int) -> "Fire":
        rng = random.Random(seed)
        kinds = tuple(rng.sample(KINDS, rng.randint(1, 3)))
        spec = fiery(rng.randrange(len(FORMS)), replicas=2 if "lie" in kinds else rng.randint(1, 2))
        return cls(seed, kinds, rng.randint(3, 7), spec)

    async def play(self, world: World) -> None:
        """From the start to the end of everything."""
        late = self.machines - 1 if "late" in self.kinds else None
        for number in range(self.machines):
            if number != late:
                await world.start(number, bootstrap=0 if number else None)
        for machine in world.up():
            self._listen(world, machine.number)
        async with trio.open_nursery() as faults:
            for kind in self.kinds:
                faults.start_soon(getattr(self, "_" + kind.replace(" ", "_")), world)
            await self._until(lambda: self._done(world))
            faults.cancel_scope.cancel()

    def _done(self, world: World) -> bool:
        # Who sums wrongly is banned, and merges alone from then on.
        nodes = [machine.gossip_node for machine in world.machines if machine.number != self.liar]
        return all(node is not None and node.phase == "finished" and node.merges.last for node in nodes)

    async def _until(self, condition: Callable[[], bool]) -> None:
        with trio.fail_after(DONE_S):
            while not condition():
                await trio.sleep(0.1)

    def _listen(self, world: World, number: int) -> None:
        node = world.machines[number].gossip_node
        assert node is not None
        host = node.merge_host
        adopted = host.adopted

        def hear(adoption: Adoption) -> None:
            if adoption.record.height == 1 and adoption.contribution is not None:
                self.took_s.append(adoption.duration_s)
            adopted(adoption)

        host.adopted = hear  # type: ignore[method-assign]

    # --- what goes wrong ------------------------------------------------------------------------------------------

    async def _death(self, world: World) -> None:
        """One dies before or after any message of its merges, and is switched on again later."""
        victim = self.rng.randrange(self.machines if "late" not in self.kinds else self.machines - 1)
        at = self.rng.randint(1, EVENTS_MAX)
        died = trio.Event()
        self._count_events(world, victim, at, died)
        await died.wait()
        await world.machines[victim].ended.wait()
        await trio.sleep(self.rng.uniform(0.1, 20.0))
        others = [machine.number for machine in world.up()]
        await world.start(victim, bootstrap=others[0] if others else None)

    def _count_events(self, world: World, victim: int, at: int, died: trio.Event) -> None:
        merger = world.machines[victim].gossip_node.merger  # type: ignore[union-attr]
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
        """A part is cut off around the first merge, one way or both, once or again and again."""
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
        """One is ten times slower, and its line carries little."""
        machine = self.rng.choice(world.machines)
        machine.compute.slowness = self.rng.uniform(3.0, 10.0)
        world.network.set_line(machine.peer, up_bytes_per_s=2e4, down_bytes_per_s=2e4)
        await trio.sleep(FIRST_S + 5)
        machine.compute.slowness = 1.0

    async def _late(self, world: World) -> None:
        """One comes while the first merge is on."""
        await trio.sleep(FIRST_S + self.rng.uniform(-2.0, 3.0))
        others = [machine.number for machine in world.up()]
        await world.start(self.machines - 1, bootstrap=others[0] if others else None)

    async def _lie(self, world: World) -> None:
        """One owner's sums are not what its co-owners come to."""
        machine = self.rng.choice(world.up())
        self.liar, node = machine.number, machine.gossip_node
        assert node is not None
        values = node.merge_host.values
        honest = values._summing

        def wrong(*arguments: object) -> object:
            summing = honest(*arguments)  # type: ignore[arg-type]
            averages = summing.averages
            summing.averages = lambda: ((at, values * 1.01) for at, values in averages())  # type: ignore[method-assign]
            return summing

        values._summing = wrong  # type: ignore[method-assign, assignment]
        await trio.sleep(0)

    async def _two_minds(self, world: World) -> None:
        """Several propose at once, out of turn."""
        await trio.sleep(FIRST_S + self.rng.uniform(-1.0, 1.0))
        for machine in world.up():
            node = machine.gossip_node
            if node is not None and self.rng.random() < 0.6:
                node.merger._turns.turn_s = lambda *_, **__: 0.0  # type: ignore[method-assign]
                self._restore_turns(node)

    def _restore_turns(self, node: GossipNode) -> None:
        node.merger.merge_now()
        del node.merger._turns.turn_s
        node.merger.merge_now()


def tapped(call: Callable[..., object], event: Callable[[], None]) -> Callable[..., object]:
    """``call`` with ``event`` before and after it."""

    async def tap(*arguments: object, **named: object) -> object:
        event()
        await trio.lowlevel.checkpoint()
        reply = await call(*arguments, **named)  # type: ignore[misc]
        event()
        await trio.lowlevel.checkpoint()
        return reply

    return tap


def fiery(form: int, *, replicas: int) -> RunSpec:
    """A run of two merges in that form."""
    return msgspec.structs.replace(
        SPEC,
        init="shared" if form == 1 else "per-peer",
        train=TrainSpec(steps=600),
        schedule=ScheduleSpec(preset="custom", phases=(PhaseSpec(until=1.0, merges=2),)),
        merge=msgspec.structs.replace(SPEC.merge, replicas=replicas),
        outer=FORMS[form],
    )


@cache
def in_peace_s(machines: int, form: int, replicas: int) -> float:
    """What the first merge of such a swarm takes when nothing goes wrong."""
    fire = Fire(0, (), machines, fiery(form, replicas=replicas))
    assert simulate(fire.play, machines=machines, spec=fire.spec) == []
    return statistics.median(fire.took_s)


def through(seeds: range) -> list[Fire]:
    """Every seed, checked; returns those in which somebody can say how long the first merge took."""
    fires = []
    for seed in seeds:
        fire = Fire.drawn(seed)
        failures = simulate(fire.play, machines=fire.machines, seed=seed, spec=fire.spec)
        told = [failure for failure in failures if not expected(failure.checker, fire)]
        assert not told, f"seed {seed}, {fire.machines} nodes, {fire.kinds}: {told}"
        fires.append(fire)
    # Where all who were in the first merge from its beginning have died, nobody can.
    timed = [fire for fire in fires if fire.took_s]
    assert len(timed) > 0.9 * len(seeds)
    return timed


def overhead(fire: Fire) -> float:
    """What its first merge took, as a multiple of the same in peace."""
    form = FORMS.index(fire.spec.outer)
    return statistics.median(fire.took_s) / in_peace_s(fire.machines, form, fire.spec.merge.replicas)


def expected(checker: str, fire: Fire) -> bool:
    """Who sums wrongly may be banned for it."""
    return "lie" in fire.kinds and checker in (
        "honest-not-banned",
        "exact-average",
        "exact-updates",
        "membership",
    )


@pytest.mark.timeout(600)
def test_merges_come_through_fire() -> None:
    through(range(4))


@pytest.mark.timeout(600)
def test_so_do_those_of_large_models(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recovery, "LARGE_BYTES", 1)
    monkeypatch.setattr(merge_host, "AT_ONCE_VALUES", 1)
    through(range(12, 14))


@pytest.mark.slow
@pytest.mark.timeout(7200)
def test_merges_come_through_much_fire() -> None:
    # Nearly half of the seeds take longer than OVERHEAD_MAX, so the median of fewer is a matter of luck.
    overheads = [overhead(fire) for fire in through(range(500))]
    deciles = [round(value, 2) for value in statistics.quantiles(overheads, n=10)]
    print(f"{len(overheads)} seeds, overhead {statistics.median(overheads):.2f} times, deciles {deciles}")
    assert statistics.median(overheads) < OVERHEAD_MAX
