"""Runs the swarm of one case: its machines and routes, its start, arrivals and crashes."""

import itertools
import random
import time
from dataclasses import dataclass

import numpy as np
import trio

from benchmarks.merge.crowd.cases import Case
from benchmarks.merge.crowd.history import History
from benchmarks.merge.stand_in import MBIT, PROBLEM, VALUES, PooledQuadratic
from gossamer.common.size_policy import Scale
from gossamer.netsim.learners.quadratic import Quadratic
from gossamer.netsim.world.gathering import starting_together
from gossamer.netsim.world.network import LinkModel, Route, SimNetwork
from gossamer.netsim.world.world import SimMachine, World
from gossamer.node.costs import Costs
from gossamer.p2p.transport import PeerId
from gossamer.training.spec.run_spec import run_id

GATHERING_S_MAX = 120


@dataclass(frozen=True, slots=True)
class Seat:
    """A place in the swarm. The machine that replaces a crashed one inherits its uplink and routes."""

    number: int
    uplink_bytes_per_s: float


class Crowd:
    def __init__(self, case: Case, history: History, network: SimNetwork, nursery: trio.Nursery) -> None:
        self._case = case
        self._history = history
        self._nursery = nursery
        self._rng = random.Random(case.seed)
        self.world = World(
            network,
            nursery,
            spec=case.spec(),
            seed=case.seed,
            learners=self._learner,
            scale=Scale(case.values, VALUES),
        )
        self.world.observers += [history]
        network.trace = history
        network.draw_links(self._link)
        self.seats = [Seat(number, mbit * MBIT) for number, mbit in enumerate(self._uplinks_mbit())]
        self._routes = self._draw_routes()
        self._seat_of: dict[PeerId, Seat] = {}
        for seat in self.seats:
            self._add_machine(seat)

    async def run(self, cpu_deadline_s: float) -> None:
        """Train for the case's duration, or until the process has used ``cpu_deadline_s`` of CPU time."""
        case = self._case
        await self._found(self.world.machines[:1] if case.arrive else self.world.machines)
        if case.arrive:
            self._nursery.start_soon(self._arrive)
        if case.churn:
            self._nursery.start_soon(self._churn)
        for _ in range(case.seconds):
            await trio.sleep(1)
            if time.process_time() > cpu_deadline_s:
                break

    def _uplinks_mbit(self) -> list[float]:
        members = self._case.members
        if self._case.uneven:
            return self._rng.sample(np.geomspace(2, 100, members).tolist(), members)
        return [self._case.up] * members

    def _draw_routes(self) -> dict[frozenset[Seat], Route]:
        """Choose the indirect pairs. The founder's seat is in none, so that everyone can join."""
        case = self._case
        percents = {
            Route.BLOCKED: case.blocked,
            Route.PUBLIC_RELAY: case.limited,
            Route.MEMBER_RELAY: case.relayed,
        }
        routes = [route for route, percent in percents.items() for _ in range(case.pairs(percent))]
        pairs = self._rng.sample(list(itertools.combinations(self.seats[1:], 2)), len(routes))
        return dict(zip(map(frozenset, pairs), routes, strict=True))

    def _link(self, *pair: PeerId) -> LinkModel:
        if self._case.far:
            return LinkModel(latency_s=random.Random("".join(sorted(pair))).uniform(0.02, 0.15))
        return LinkModel(latency_s=0.03)

    def _learner(self, machine: SimMachine) -> Quadratic:
        spec = self.world.spec
        return PooledQuadratic(spec, PROBLEM, run=run_id(spec), peer=machine.peer, part=None)

    def _add_machine(self, seat: Seat) -> SimMachine:
        costs = Costs(step_s=self._case.step_s * self._rng.uniform(0.97, 1.03), evaluate_s=0.0)
        machine = self.world.add_machine(costs=costs)
        network = self.world.network
        network.set_bandwidth(
            machine.peer, up_bytes_per_s=seat.uplink_bytes_per_s, down_bytes_per_s=self._case.down * MBIT
        )
        for peer, other in self._seat_of.items():
            network.set_route(machine.peer, peer, self._routes.get(frozenset((seat, other)), Route.DIRECT))
        self._seat_of[machine.peer] = seat
        return machine

    async def _join(self, machine: SimMachine) -> None:
        """Start a machine with an invite that names the holder of the founder's seat and two other members."""
        known = sorted(self.world.up(), key=lambda other: self._seat_of[other.peer].number)
        others = [] if self._case.arrive else self._rng.sample(known, min(2, len(known)))
        await self.world.switch_on(
            machine.number, bootstrap=[each.number for each in others + known[:1]]
        ).wait()

    async def _found(self, founders: list[SimMachine]) -> None:
        async with starting_together(self.world, timeout_s=GATHERING_S_MAX, poll_s=1.0):
            for machine in founders:
                await self._join(machine)
                await trio.sleep(0.05)
        self._history.begin()

    async def _arrive(self) -> None:
        await self._history.has_merged.wait()
        for machine in self.world.machines[1 : self._case.members]:
            await trio.sleep(self._case.arrive / (self._case.members - 1))
            await self._join(machine)

    async def _churn(self) -> None:
        """Crash one member after another, but never the last one that has the global weights."""
        members = self._history.members
        for crash in itertools.cycle((self.world.power_cut, self.world.kill)):
            await trio.sleep(60 * self._case.churn / self._case.members * self._rng.uniform(0.5, 1.5))
            victim = self._rng.choice(self.world.up())
            if any(members[other.peer].first_adopted_s for other in self.world.up() if other is not victim):
                crash(victim.number)
                await self._join(self._add_machine(self._seat_of[victim.peer]))
