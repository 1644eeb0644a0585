"""Fault injection: carry out a plan's scheduled faults, arrivals, shifts and churn, and record them as events.

Each fault undoes itself when its time is up or the safety phase ends. Choices that ``netsim.plan.draw``
cannot make in advance, because they depend on which machines are up, use the fault's own RNG.
"""

import contextlib
import itertools
import math
import random
import zlib
from collections.abc import Callable, Iterator, Sequence

import trio
from msgspec.structs import replace

from gossamer.common.errors import GossamerError
from gossamer.netsim.plan.draw import ScheduledFault, SeedPlan, generator, hardware, sample_range
from gossamer.netsim.plan.shifts import Shift
from gossamer.netsim.scenario import (
    Attack,
    BitFlip,
    BlockPair,
    Break,
    Crash,
    DiskFull,
    DiskSlow,
    Finish,
    Join,
    Kill,
    KillTrainer,
    Leave,
    Partition,
    Pause,
    PowerCut,
    RelayPair,
    Scenario,
    Slow,
    SlowUplink,
    Stall,
    Suspend,
    Throttle,
)
from gossamer.netsim.world.attackers import ATTACKERS
from gossamer.netsim.world.changes import change, undo
from gossamer.netsim.world.circuits import Route
from gossamer.netsim.world.crash_injection import at_operation
from gossamer.netsim.world.links import PartOf
from gossamer.netsim.world.world import SimMachine, World
from gossamer.node.planning.remaining_run import with_steps
from gossamer.node.weights.mode import WeightsNode
from gossamer.p2p.transport import PeerId
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import with_learning_rate

RecordEvent = Callable[[str, Sequence[int], str, float | None], None]
"""Records an event, given its kind, machines, detail and end time."""
type Degradation = Slow | Throttle | SlowUplink | DiskFull | DiskSlow
"""A fault that degrades a machine's hardware while it lasts."""
JOINED_POLL_S = 30.0
MOVE_S = 60.0
"""A change of plan counts as a fault for this long."""


async def _try_change(node: WeightsNode) -> None:
    def edit(spec: RunSpec) -> RunSpec:
        slower = with_learning_rate(spec.optimizer, spec.optimizer.learning_rate / 2)
        return with_steps(replace(spec, optimizer=slower), spec.train.steps + spec.exchange.every_steps)

    await change(node, edit)


class FaultInjector:
    def __init__(
        self,
        world: World,
        scenario: Scenario,
        plan: SeedPlan,
        *,
        seed: int,
        record_event: RecordEvent,
        add_machine: Callable[[], SimMachine],
        neighbours: Callable[[int], Sequence[int]],
    ) -> None:
        self._world = world
        self._scenario = scenario
        self._plan = plan
        self._seed = seed
        self._record_event = record_event
        self._add_machine = add_machine
        self._neighbours = neighbours
        self._active_faults = 0
        self._off_duty: set[int] = set()
        """Machines between two shifts. Faults neither strike nor restart them."""
        self.gone: set[int] = set()
        """The founder, once it has left for good."""
        self._degradations: dict[int, list[tuple[Degradation, float]]] = {}
        """Each machine's active degradations and their severities. Faults of the same kind may overlap."""
        self._routes: dict[tuple[PeerId, PeerId], list[Route]] = {}
        """The routes that active faults impose on each pair."""

    async def run(self) -> None:
        """Run arrivals, faults and churn until they finish or the safety phase is cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._arrive)
            for scheduled in self._plan.faults:
                nursery.start_soon(self._inject, scheduled)
            for machine in self._world.machines:
                if shifts := self._plan.shifts_of(machine.number):
                    nursery.start_soon(self._work_shifts, machine, shifts)
            if self._plan.founder_leaves_s is not None:
                nursery.start_soon(self._lose_founder, self._plan.founder_leaves_s)
            if self._plan.changes_s:
                nursery.start_soon(self._change_plan)
            if self._plan.churn_per_hour:
                nursery.start_soon(self._churn, nursery)

    async def _arrive(self) -> None:
        scenario, arrivals = self._scenario, self._scenario.arrivals
        early = scenario.nodes - min(arrivals.later, scenario.nodes - 1)
        times = [(arrivals.over_s * number / max(1, early - 1), number) for number in range(early)]
        late = scenario.nodes - early
        times += [
            (arrivals.later_at_s + arrivals.later_over_s * number / max(1, late), early + number)
            for number in range(late)
        ]
        if late_joins_s := self._plan.late_joins_s:
            times = sorted((late_joins_s.get(number, at_s), number) for at_s, number in times)
        for at_s, number in times:
            if at_s > trio.current_time():
                await trio.sleep_until(at_s)
            machine = self._world.machines[number]
            if not machine.wanted:
                self._switch_on(machine, generator(self._seed, "arrival", number))

    def _switch_on(self, machine: SimMachine, rng: random.Random) -> None:
        """Start a machine. A new one gets bootstrap peers, and a returning one uses those it had."""
        if machine.wanted or machine.number in self._off_duty | self.gone:
            return
        known: list[int] | None = None
        if not machine.starts_s and machine.number:
            up = [other.number for other in self._world.up()]
            known = [0]
            if up and (self._scenario.arrivals.bootstrap == "random" or 0 not in up):
                known = rng.sample(up, min(3, len(up)))
        self._record_event("start", [machine.number], "", None)
        self._world.switch_on(machine.number, bootstrap=known)

    async def _work_shifts(self, machine: SimMachine, shifts: Sequence[Shift]) -> None:
        returns_s = [*(shift.start_s for shift in shifts[1:]), math.inf]
        for shift, return_s in zip(shifts, returns_s, strict=True):
            await trio.sleep_until(shift.end_s)
            self._record_event(
                shift.end, [machine.number], "end of shift", min(return_s, self._plan.calm_at_s)
            )
            self._off_duty.add(machine.number)
            with self._fault_active():
                await self._rest(machine, shift.end, return_s)
            self._off_duty.remove(machine.number)
            self._switch_on(machine, generator(self._seed, "shift", machine.number))

    async def _rest(self, machine: SimMachine, how: str, until_s: float) -> None:
        if how == "sleep" and machine.node is not None and machine.wanted:
            with self._world.asleep(machine.number):
                await trio.sleep_until(until_s)
        else:
            await self._end(machine, "leave" if how == "sleep" else how)
            await trio.sleep_until(until_s)

    async def _lose_founder(self, at_s: float) -> None:
        """The simulator has no DHT, so the founder stays until all others have a merge and can find one member."""
        founder, heir, *_ = self._world.machines
        joining = self._world.machines[1 : self._scenario.nodes]

        def has_joined(machine: SimMachine) -> bool:
            node = machine.weights_node
            has_merge = node is not None and node.mode.merges.last is not None
            return bool(node and has_merge and (machine is heir or node.contact.book.get(heir.peer)))

        while joining := [machine for machine in joining if not has_joined(machine)]:  # noqa: ASYNC110
            await trio.sleep(JOINED_POLL_S)
        await trio.sleep_until(at_s)
        how = generator(self._seed, "founder", "exit").choice(("leave", "kill"))
        self._record_event(how, [founder.number], "for good", None)
        self.gone.add(founder.number)
        founder.retired = True
        with self._fault_active():
            await self._end(founder, how)

    async def _change_plan(self) -> None:
        for number, at_s in enumerate(self._plan.changes_s):
            is_undo = number >= len(self._plan.changes_s) - self._plan.undos
            verb = "undone a change of" if is_undo else "changed"
            await trio.sleep_until(at_s)
            while not await self._world.as_process(0, undo if is_undo else _try_change):  # noqa: ASYNC110
                await trio.sleep(JOINED_POLL_S)
            self._record_event(
                "phase",
                [0],
                f"the founder has {verb} the plan",
                None,
            )
            with self._fault_active():
                await trio.sleep(MOVE_S)

    async def _churn(self, nursery: trio.Nursery) -> None:
        rng = generator(self._seed, "churn-times")
        churn = self._scenario.churn
        while True:
            machines = self._world.machines
            await trio.sleep(rng.expovariate(self._plan.churn_per_hour * len(machines) / 3600))
            machine = rng.choice(machines)
            if machine.node is None or machine.number in self._off_duty:
                continue  # This keeps each running machine's departure rate independent of how many are up.
            away_s = sample_range(rng, churn.away_s, logarithmic=True)
            abrupt = rng.random() < churn.killed
            how = ("kill" if rng.random() < 0.5 else "power-cut") if abrupt else "leave"
            replaced = rng.random() < churn.replaced
            self._record_event(how, [machine.number], "churn" + (", for good" if replaced else ""), None)
            nursery.start_soon(self._depart, machine, how, away_s, replaced, random.Random(rng.random()))

    async def _depart(
        self, machine: SimMachine, how: str, away_s: float, replaced: bool, rng: random.Random
    ) -> None:
        await self._end(machine, how)
        await trio.sleep(away_s)
        machine.retired = replaced
        self._switch_on(self._add_machine() if replaced else machine, rng)

    async def _end(self, machine: SimMachine, how: str) -> None:
        """A suspended machine can neither merge nor write a checkpoint, so it has no clean stop and is killed."""
        if how == "leave" and not machine.compute.is_suspended:
            await self._world.leave(machine.number)
        elif how in ("leave", "kill"):
            self._world.kill(machine.number)
        else:
            self._world.power_cut(machine.number)

    async def _inject(self, scheduled: ScheduledFault) -> None:
        await trio.sleep_until(scheduled.at_s)
        rng = generator(self._seed, "strike", scheduled.name)
        targets = self._targets(scheduled, rng)
        until_s = scheduled.at_s + scheduled.for_s if scheduled.for_s else None
        kind = scheduled.fault.__struct_config__.tag
        about = ATTACKERS[scheduled.fault.attacker].about if isinstance(scheduled.fault, Attack) else ""
        self._record_event(str(kind), [machine.number for machine in targets], about, until_s)
        with self._fault_active():
            await self._carry_out(scheduled, targets, rng)

    def _targets(self, scheduled: ScheduledFault, rng: random.Random) -> list[SimMachine]:
        fault = scheduled.fault
        if isinstance(fault, Join | Attack):
            return [self._add_machine() for _ in range(fault.count if isinstance(fault, Join) else 1)]
        # Skip attackers. A fault would restart one after its attack ended, or would wait for it forever.
        up = [
            machine for machine in self._world.up() if machine.honest and machine.number not in self._off_duty
        ]
        if fault.machines:
            named: set[object] = set()
            for name in fault.machines:
                named |= {"all": {machine.number for machine in up}, "founder": {0}}.get(str(name), {name})
            return [machine for machine in up if machine.number in named]
        usual_count = 2 if isinstance(fault, BlockPair | RelayPair) else 1
        count = math.ceil(fault.share * len(up)) if fault.share else fault.count or usual_count
        count = min(count, len(up))
        if fault.pick == "hubs":
            # Shuffle first, so that ties are broken randomly and not by machine number.
            shuffled = rng.sample(up, len(up))
            chosen = sorted(shuffled, key=lambda machine: -len(self._neighbours(machine.number)))[:count]
        else:
            chosen = rng.sample(up, count)
        return sorted(chosen, key=lambda machine: machine.number)

    @contextlib.contextmanager
    def _fault_active(self) -> Iterator[None]:
        self._active_faults += 1
        self._world.fault_free_since_s = None
        try:
            yield
        finally:
            self._active_faults -= 1
            if not self._active_faults:
                self._world.fault_free_since_s = trio.current_time()

    async def _carry_out(
        self, scheduled: ScheduledFault, targets: list[SimMachine], rng: random.Random
    ) -> None:
        fault, for_s = scheduled.fault, scheduled.for_s
        match fault:
            case Kill() | PowerCut() | Leave():
                how = {Kill: "kill", PowerCut: "power-cut", Leave: "leave"}[type(fault)]
                await self._take_down(targets, how, for_s, rng)
            case KillTrainer():
                restart_s = max(0.0, min(for_s or math.inf, self._plan.calm_at_s - trio.current_time()))
                for machine in targets:
                    self._world.kill_trainer(machine.number, restart_s)
                await trio.sleep(restart_s)
            case Crash():
                await self._crash(targets, int(sample_range(rng, fault.operation)), for_s, rng)
            case Partition():
                await self._partition(fault, targets, for_s, rng)
            case Stall():
                alone = {machine.peer: index for index, machine in enumerate(targets)}
                await self._split(lambda peer: alone.get(peer, len(alone)), for_s)
            case BlockPair():
                await self._reroute(targets, Route.BLOCKED, for_s)
            case RelayPair():
                route = Route.PUBLIC_RELAY if fault.relay == "public" else Route.MEMBER_RELAY
                await self._reroute(targets, route, for_s)
            case Break():
                for machine in targets:
                    self._world.network.break_all(machine.peer)
            case Suspend():
                await self._suspend([machine for machine in targets if not machine.stopping], for_s)
            case Slow():
                await self._degrade(fault, targets, [sample_range(rng, fault.times)] * len(targets), for_s)
            case Throttle() | SlowUplink():
                await self._degrade(
                    fault, targets, [sample_range(rng, fault.bytes_per_s)] * len(targets), for_s
                )
            case DiskFull():
                await self._degrade(fault, targets, [0.0] * len(targets), for_s)
            case DiskSlow():
                await self._degrade(
                    fault, targets, [sample_range(rng, fault.operation_s) for _ in targets], for_s
                )
            case BitFlip():
                for machine in targets:
                    machine.disk.flip_random_bit(rng)
            case Pause():
                paused_s = max(0.0, min(for_s or math.inf, self._plan.calm_at_s - trio.current_time()))
                for machine in targets:
                    if machine.trains:
                        self._world.pause(machine.number, paused_s)
                await trio.sleep(paused_s)
            case Finish():
                for node in filter(None, (machine.node for machine in targets)):
                    with contextlib.suppress(
                        GossamerError
                    ):  # The run may be finished, or this node no steward.
                        node.mode.request_finish(cancel=False, in_s=sample_range(rng, fault.in_s))
            case Join():
                await self._join(targets, for_s, rng)
            case Attack():
                await self._attack(targets[0], fault, for_s, rng)

    async def _take_down(self, targets: list[SimMachine], how: str, for_s: float, rng: random.Random) -> None:
        async with trio.open_nursery() as nursery:
            for machine in targets:
                nursery.start_soon(self._end, machine, how)
        if for_s:
            await trio.sleep(for_s)
            for machine in targets:
                self._switch_on(machine, rng)

    async def _crash(
        self, targets: list[SimMachine], operation: int, for_s: float, rng: random.Random
    ) -> None:
        """Cut each target's power during a disk operation, unless a crash is already pending on it."""
        async with trio.open_nursery() as nursery:
            for machine in targets:
                before, own = rng.random() < 0.5, random.Random(rng.random())
                nursery.start_soon(self._crash_one, machine, operation, before, for_s, own)

    async def _crash_one(
        self, machine: SimMachine, operation: int, before: bool, for_s: float, rng: random.Random
    ) -> None:
        disk = machine.disk
        if disk.on_operation is not None or disk.on_effect is not None:
            return
        down = trio.Event()

        def cut_power() -> None:
            down.set()
            self._world.power_cut(machine.number)

        at_operation(disk, disk.operations + 1 + operation, "before" if before else "after", cut_power)
        try:
            await down.wait()
        finally:
            if not down.is_set():
                disk.on_operation = disk.on_effect = None
        if for_s:
            await trio.sleep(for_s)
            self._switch_on(machine, rng)

    async def _split(self, part_of: PartOf, for_s: float, *, one_way: bool = False) -> None:
        cut = self._world.network.split(part_of, one_way=one_way)
        try:
            await trio.sleep(for_s or math.inf)
        finally:
            self._world.network.heal([cut])

    def _parts(self, fault: Partition, targets: list[SimMachine], rng: random.Random) -> PartOf:
        """Assign every peer to a side, including later joiners, which would otherwise relay between the sides."""
        routers = {machine.peer: self._plan.router_of(machine.number) for machine in self._world.machines}
        if fault.machines or fault.count or fault.share:
            down = {routers[machine.peer] for machine in targets}
            cut_off = {peer for peer, router in routers.items() if router in down}
            return lambda peer: int(peer not in cut_off)
        order = sorted(set(routers.values()))
        rng.shuffle(order)
        parts = {peer: order.index(router) % fault.parts for peer, router in routers.items()}
        return lambda peer: parts.get(peer, zlib.crc32(peer.encode()) % fault.parts)

    async def _partition(
        self, fault: Partition, targets: list[SimMachine], for_s: float, rng: random.Random
    ) -> None:
        part_of = self._parts(fault, targets, rng)
        turn_s = for_s / (2 * fault.flaps - 1)
        for flap in range(fault.flaps):
            if flap:
                await trio.sleep(turn_s)
            await self._split(part_of, turn_s, one_way=fault.one_way)

    async def _reroute(self, targets: list[SimMachine], route: Route, for_s: float) -> None:
        pairs = list(itertools.combinations([machine.peer for machine in targets], 2))
        for pair in pairs:
            self._routes.setdefault(pair, [Route.DIRECT]).append(route)
            self._update_route(pair)
        try:
            await trio.sleep(for_s or math.inf)
        finally:
            for pair in pairs:
                self._routes[pair].remove(route)
                self._update_route(pair)

    def _update_route(self, pair: tuple[PeerId, PeerId]) -> None:
        worst = max(self._routes[pair], key=list(Route).index)
        if worst is not self._world.network.route(*pair):
            self._world.network.set_route(*pair, worst)

    async def _suspend(self, targets: list[SimMachine], for_s: float) -> None:
        for machine in targets:
            machine.compute.suspend()
        try:
            await trio.sleep(for_s or math.inf)
        finally:
            for machine in targets:
                machine.compute.resume()

    async def _degrade(
        self, fault: Degradation, targets: list[SimMachine], amounts: Sequence[float], for_s: float
    ) -> None:
        """Apply ``fault`` to each target with the corresponding severity, for ``for_s`` seconds."""
        for machine, amount in zip(targets, amounts, strict=True):
            self._degradations.setdefault(machine.number, []).append((fault, amount))
            self._update_hardware(machine)
        try:
            await trio.sleep(for_s or math.inf)
        finally:
            for machine, amount in zip(targets, amounts, strict=True):
                self._degradations[machine.number].remove((fault, amount))
                self._update_hardware(machine)

    def _update_hardware(self, machine: SimMachine) -> None:
        """Reset a machine's hardware to its baseline, degraded by the worst active fault of each kind."""
        own = hardware(self._scenario, self._seed, machine.number)
        active = self._degradations[machine.number]

        def amounts(kind: type[Degradation]) -> list[float]:
            return [amount for fault, amount in active if isinstance(fault, kind)]

        machine.compute.slowness = own.slowness * max(amounts(Slow), default=1.0)
        machine.disk.operation_s = max([own.disk_s, *amounts(DiskSlow)])
        machine.disk.capacity_bytes = min([self._scenario.disk_bytes, *map(int, amounts(DiskFull))])
        self._world.network.set_bandwidth(
            machine.peer,
            up_bytes_per_s=min([own.up_bytes_per_s, *amounts(Throttle), *amounts(SlowUplink)]),
            down_bytes_per_s=min([own.down_bytes_per_s, *amounts(Throttle)]),
        )

    async def _join(self, targets: list[SimMachine], for_s: float, rng: random.Random) -> None:
        for index, machine in enumerate(targets):
            if index:
                await trio.sleep(for_s / (len(targets) - 1))
            self._switch_on(machine, rng)

    async def _attack(self, machine: SimMachine, fault: Attack, for_s: float, rng: random.Random) -> None:
        machine.corrupt = ATTACKERS[fault.attacker].corrupt
        self._switch_on(machine, rng)
        try:
            await trio.sleep(for_s or math.inf)
        finally:
            self._world.kill(machine.number)
            machine.retired = True
