"""Sample a scenario's random choices from a seed: hardware, latencies and the fault schedule.

Each choice has its own RNG, derived from the seed and a name, so adding a machine or a fault does not change
the other choices. All functions are pure.
"""

import dataclasses
import math
import random
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec
from msgspec.structs import replace

from gossamer.netsim import scenario as schema
from gossamer.netsim.plan.jobs import with_job
from gossamer.netsim.plan.lives import Outage, draw_founders_exit, draw_outage
from gossamer.netsim.plan.members import after_joining, draw_late_joins, draw_routers, draw_size
from gossamer.netsim.plan.shifts import QuietPeriod, Shift, draw_day, is_idle, quiet_periods
from gossamer.netsim.scenario import Fault, Range, Scenario
from gossamer.netsim.world.attackers import ATTACKERS
from gossamer.netsim.world.links import LinkModel
from gossamer.netsim.world.world import SIGNERS
from gossamer.training.spec.sections import Init, MergeSpec, OuterSpec


@dataclass(frozen=True, slots=True)
class Hardware:
    slowness: float
    up_bytes_per_s: float
    down_bytes_per_s: float
    disk_s: float
    undiallable: bool
    runs_ahead: bool
    skips_snapshots: bool


@dataclass(frozen=True, slots=True)
class ScheduledFault:
    """A fault at a concrete time. ``name`` seeds the RNG for choices that are made when it fires."""

    name: str
    at_s: float
    for_s: float
    fault: Fault


@dataclass(frozen=True, slots=True)
class SeedPlan:
    faults: tuple[ScheduledFault, ...]
    rates: dict[str, float]
    """The enabled kinds of random faults, and their rates per hour."""
    churn_per_hour: float
    calm_at_s: float
    """When faults stop and the liveness phase begins, or the end of the run if there is no such phase."""
    outer: OuterSpec | None
    init: Init | None
    merge: MergeSpec | None
    job: schema.Job | None
    seed: int
    shifts: tuple[Shift, ...]
    routers: tuple[int, ...]
    """The router of each initial machine."""
    late_joins_s: dict[int, float]
    founder_leaves_s: float | None = None
    outage: Outage | None = None
    changes_s: tuple[float, ...] = ()
    undos: int = 0
    """How many of the last changes are undos."""
    """The founder changes the plan at the first opportunity after each of these times."""

    def with_outage(self, outage: Outage) -> SeedPlan:
        return dataclasses.replace(
            self,
            outage=outage,
            faults=tuple(dataclasses.replace(each, at_s=outage.delayed(each.at_s)) for each in self.faults),
            calm_at_s=outage.delayed(self.calm_at_s),
            shifts=tuple(map(outage.delayed_shift, self.shifts)),
            founder_leaves_s=self.founder_leaves_s and outage.delayed(self.founder_leaves_s),
        )

    def shifts_of(self, machine: int) -> Sequence[Shift]:
        shifts = [shift for shift in self.shifts if shift.machine == machine]
        return shifts or (self.outage.shifts_of(machine) if self.outage else ())

    def router_of(self, machine: int) -> int:
        return self.routers[machine] if machine < len(self.routers) else machine

    def quiet_periods(self, scenario: Scenario) -> Iterator[QuietPeriod]:
        calm_s, slack_s = self.calm_at_s, scenario.timer_slack_s
        times_s = [at_s for each in self.faults for at_s in (each.at_s, each.at_s + each.for_s)]
        times_s += self.late_joins_s.values()
        shifts = self.shifts
        if self.outage:
            times_s += [self.outage.at_s, self.outage.delayed(self.outage.at_s)]
            shifts = shifts or (self.outage.shifts_of(0)[0],)
        yield from quiet_periods(shifts, [0.0, *(min(at_s, calm_s) for at_s in times_s), calm_s], slack_s)
        yield from quiet_periods((), [calm_s, scenario.duration_s], slack_s)

    def apply_to(self, scenario: Scenario) -> Scenario:
        scenario = with_job(scenario, self.job, self.seed) if self.job else scenario
        run = scenario.run
        run = replace(
            run, outer=self.outer or run.outer, init=self.init or run.init, merge=self.merge or run.merge
        )
        if self.changes_s and not run.stewards:
            run = replace(run, founder=SIGNERS[scenario.machines.signatures](self.seed, 0).peer)
        duration_s = scenario.duration_s + (self.outage.for_s if self.outage else 0.0)
        return replace(scenario, run=run, nodes=len(self.routers), duration_s=duration_s)

    def summary(self) -> dict[str, Any]:
        run: dict[str, Any] = {} if self.outer is None else {"outer": msgspec.to_builtins(self.outer)}
        if self.init is not None:
            run["init"] = self.init
        if self.merge is not None:
            run["merge"] = msgspec.to_builtins(self.merge)
        if self.job is not None:
            run["job"] = msgspec.to_builtins(self.job)
            run["swarm"] = {"routers": list(self.routers), "late": list(self.late_joins_s)}
        if self.founder_leaves_s is not None:
            run["founder_leaves_s"] = round(self.founder_leaves_s)
        if self.changes_s:
            run["changes_s"], run["undos"] = list(map(round, self.changes_s)), self.undos
        if self.outage is not None:
            run["all_off"] = {"at_s": self.outage.at_s, "for_s": round(self.outage.for_s)}
        return {
            "faults": {kind: round(rate, 2) for kind, rate in self.rates.items()},
            "strikes": len(self.faults),
            "churn_per_hour": round(self.churn_per_hour, 3),
            "calm_at_s": self.calm_at_s,
        } | run


def generator(seed: int, *names: object) -> random.Random:
    return random.Random("/".join(map(str, (seed, *names))))


def sample_range(rng: random.Random, value: Range, *, logarithmic: bool = False) -> float:
    if not isinstance(value, tuple):
        return value
    low, high = value
    if logarithmic and low > 0:
        return math.exp(rng.uniform(math.log(low), math.log(high)))
    return rng.uniform(low, high)


def hardware(scenario: Scenario, seed: int, number: int) -> Hardware:
    """Sample the hardware of machine ``number``. The founder, machine 0, can always be dialled."""
    rng = generator(seed, "machine", number)
    network = scenario.network
    return Hardware(
        slowness=sample_range(rng, scenario.machines.slowness, logarithmic=True),
        up_bytes_per_s=sample_range(rng, network.up_bytes_per_s, logarithmic=True) or math.inf,
        down_bytes_per_s=sample_range(rng, network.down_bytes_per_s, logarithmic=True) or math.inf,
        disk_s=sample_range(rng, scenario.machines.disk_s, logarithmic=True),
        undiallable=rng.random() < network.undiallable and number > 0,
        runs_ahead=rng.random() < scenario.machines.runs_ahead,
        skips_snapshots=rng.random() < scenario.machines.large_model,
    )


def link(scenario: Scenario, seed: int, source: int, target: int) -> LinkModel:
    network = scenario.network
    if matrix := network.latency_matrix_s:
        latency_s = matrix[source % len(matrix)][target % len(matrix)]
    elif isinstance(network.latency_s, tuple):
        rng = generator(seed, "link", min(source, target), max(source, target))
        latency_s = sample_range(rng, network.latency_s, logarithmic=True)
    else:
        latency_s = network.latency_s
    return LinkModel(latency_s=latency_s, jitter_s=network.jitter_s)


def plan(scenario: Scenario, seed: int) -> SeedPlan:
    job = generator(seed, "job").choice(scenario.jobs) if scenario.jobs else None
    scenario = with_job(scenario, job) if job else scenario
    scenario = replace(scenario, nodes=draw_size(scenario, generator(seed, "size")))
    calm_at_s = scenario.duration_s - scenario.liveness.last_s
    shifts = tuple(_shifts(scenario, seed, calm_at_s))
    routers = draw_routers(scenario, generator(seed, "routers"))
    late_joins_s = draw_late_joins(
        scenario, routers, shifts[0].end_s if shifts else calm_at_s, generator(seed, "late")
    )
    shifts = tuple(after_joining(shifts, late_joins_s, scenario.shifts.day_s))
    scheduled = []
    for number, fault in enumerate(scenario.fault):
        rng = generator(seed, "fault", number)
        at_s, for_s = sample_range(rng, fault.at_s), sample_range(rng, fault.for_s)
        scheduled.append(ScheduledFault(f"fault/{number}", at_s, for_s, fault))
    rates = {}
    spec = scenario.random_faults
    for kind in spec.kinds:
        rng = generator(seed, "random", kind)
        if rng.random() >= spec.on:
            continue
        rate = rates[kind] = sample_range(rng, spec.per_hour, logarithmic=True)
        at_s = rng.expovariate(rate / 3600)
        while at_s < calm_at_s:
            for_s = sample_range(rng, spec.for_s, logarithmic=True)
            if not is_idle(shifts, at_s):
                scheduled.append(ScheduledFault(f"{kind}/{at_s}", at_s, for_s, RANDOM_FAULTS[kind](rng)))
            at_s += rng.expovariate(rate / 3600)
    drawn = SeedPlan(
        faults=tuple(sorted(scheduled, key=lambda entry: entry.at_s)),
        rates=rates,
        churn_per_hour=sample_range(generator(seed, "churn"), scenario.churn.per_hour, logarithmic=True),
        calm_at_s=calm_at_s,
        outer=generator(seed, "outer").choice(scenario.outers) if scenario.outers else None,
        init=generator(seed, "init").choice(scenario.inits) if scenario.inits else None,
        merge=generator(seed, "merge").choice(scenario.merges) if scenario.merges else None,
        job=job,
        seed=seed,
        shifts=shifts,
        routers=routers,
        late_joins_s=late_joins_s,
        founder_leaves_s=draw_founders_exit(scenario, calm_at_s, generator(seed, "founder")),
        **_changes(scenario, calm_at_s, generator(seed, "changes")),
    )
    outage = draw_outage(scenario, calm_at_s, generator(seed, "outage"))
    return drawn.with_outage(outage) if outage else drawn


def _changes(scenario: Scenario, calm_at_s: float, rng: random.Random) -> dict[str, Any]:
    """Half of the runs that change then undo one change or all, within two minutes each."""
    count = rng.choice((1, 2)) if rng.random() < scenario.members.changes_plan else 0
    times_s = sorted(rng.uniform(0, 0.6 * calm_at_s) for _ in range(count))
    undos = rng.choice((0, 0, 1, count)) if count else 0
    for _ in range(undos):
        times_s.append(times_s[-1] + rng.uniform(0, 120))
    return {"changes_s": tuple(times_s), "undos": undos}


def _shifts(scenario: Scenario, seed: int, until_s: float) -> Iterator[Shift]:
    spec = scenario.shifts
    for day in range(int(until_s / spec.day_s) if spec.window_s else 0):
        rng = generator(seed, "shifts", day)
        window_s = sample_range(rng, spec.window_s, logarithmic=True)
        shares = [sample_range(rng, spec.share) for _ in range(scenario.nodes - scenario.keepers)]
        yield from draw_day(spec, day, window_s, shares, rng)


def core(scenario: Scenario, seed: int, machines: list[int]) -> tuple[int, ...]:
    """Choose the machines that stay up for the liveness phase. Among strangers, the first is one of them."""
    count = math.ceil(scenario.liveness.core * len(machines))
    if scenario.jobs and scenario.run.merge.newcomers:
        return (machines[0], *sorted(generator(seed, "core").sample(machines[1:], count - 1)))
    chosen = sorted(generator(seed, "core").sample(machines, count))
    if scenario.keepers and chosen[0] >= scenario.nodes - scenario.keepers:
        chosen[0] = machines[0]  # Keepers alone have nothing to merge.
    return tuple(chosen)


def _target_count(rng: random.Random) -> int:
    return 1 + min(int(rng.expovariate(1.0)), 15)


def _partition(rng: random.Random) -> Fault:
    return schema.Partition(
        at_s=0.0,
        count=_target_count(rng) if rng.random() < 0.5 else 0,
        parts=rng.randint(2, 4),
        one_way=rng.random() < 0.3,
        flaps=rng.choice((1, 1, 3, 10)),
    )


RANDOM_FAULTS: dict[str, Callable[[random.Random], Fault]] = {
    "kill": lambda rng: schema.Kill(at_s=0.0, count=_target_count(rng)),
    "kill-trainer": lambda rng: schema.KillTrainer(at_s=0.0, count=_target_count(rng)),
    "power-cut": lambda rng: schema.PowerCut(at_s=0.0, count=_target_count(rng)),
    "leave": lambda rng: schema.Leave(at_s=0.0, count=_target_count(rng)),
    "partition": _partition,
    "stall": lambda rng: schema.Stall(at_s=0.0, count=_target_count(rng)),
    "suspend": lambda rng: schema.Suspend(at_s=0.0, count=_target_count(rng)),
    "slow": lambda rng: schema.Slow(at_s=0.0, count=_target_count(rng), times=rng.uniform(2, 20)),
    "throttle": lambda rng: schema.Throttle(
        at_s=0.0, count=_target_count(rng), bytes_per_s=math.exp(rng.uniform(math.log(4e3), math.log(1e6)))
    ),
    "slow-uplink": lambda rng: schema.SlowUplink(
        at_s=0.0, count=_target_count(rng), bytes_per_s=sample_range(rng, (4e3, 1e5), logarithmic=True)
    ),
    "block-pair": lambda rng: schema.BlockPair(at_s=0.0, count=rng.choice((2, 2, 3))),
    "relay-pair": lambda rng: schema.RelayPair(
        at_s=0.0, count=rng.choice((2, 2, 3)), relay=rng.choice(("public", "member"))
    ),
    "break": lambda rng: schema.Break(at_s=0.0, count=_target_count(rng)),
    "disk-full": lambda rng: schema.DiskFull(at_s=0.0, count=_target_count(rng)),
    "disk-slow": lambda rng: schema.DiskSlow(
        at_s=0.0, count=_target_count(rng), operation_s=rng.uniform(0.05, 2.0)
    ),
    "bit-flip": lambda rng: schema.BitFlip(at_s=0.0, count=1),
    "crash": lambda rng: schema.Crash(at_s=0.0, count=_target_count(rng)),
    "pause": lambda rng: schema.Pause(at_s=0.0, count=_target_count(rng)),
    "finish": lambda rng: schema.Finish(at_s=0.0, count=1, in_s=rng.choice((0.0, 600.0))),
    "attack": lambda rng: schema.Attack(at_s=0.0, attacker=rng.choice(sorted(ATTACKERS))),
}
