"""Run one seed of a scenario: build the world, inject faults, run the checkers and produce the result.

A simulation has a safety phase, in which any fault may occur, and then a liveness phase, in which a healthy
core must converge. It stops at the first failure, because later ones are usually consequences of it. The same
scenario and seed give the same trace in every process on one machine.
"""

import contextlib
import gc
import math
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import torch
import trio
from msgspec.structs import replace

from gossamer.common.errors import GossamerError
from gossamer.netsim import checkers
from gossamer.netsim.learners.factory import learner_factory
from gossamer.netsim.learners.quadratic import quadratic_marks
from gossamer.netsim.plan import draw
from gossamer.netsim.report.metrics import SimMetrics
from gossamer.netsim.results import Event, Failure, Sample, SeedResult
from gossamer.netsim.run.faults import FaultInjector
from gossamer.netsim.run.liveness import LivenessPhase
from gossamer.netsim.scenario import ExpectSpec, Scenario
from gossamer.netsim.world.compute import SimCompute
from gossamer.netsim.world.determinism import SimClock, deterministic_scheduling, fast_sleep, sim_clock
from gossamer.netsim.world.disk import SimDisk
from gossamer.netsim.world.network import SimNetwork, open_sim_network
from gossamer.netsim.world.node_errors import capture_logged_errors, describe_error
from gossamer.netsim.world.shared_work import memoize_registers, trust_own_encodings
from gossamer.netsim.world.topology import draw_topology
from gossamer.netsim.world.trace import Trace
from gossamer.netsim.world.world import (
    SIGNERS,
    SimMachine,
    World,
    without_snapshots,
)
from gossamer.node.costs import Costs
from gossamer.p2p.transport import PeerId
from gossamer.training.spec.schedules import Schedule
from gossamer.training.spec.sections import PHASE_MERGES_MAX, ScheduleSpec

CHECK_EVERY_S = 1.0
"""The virtual time between checker calls. Also the window over which peak bandwidth is measured."""
FAILURES_MAX = 20

GC_THRESHOLD, GC_FULL_EVERY = 70_000, 1_000
"""The net allocations between young-generation collections, and the number of those per full collection."""

Emit = Callable[[Sample | Event | SeedResult], None]


def plan(scenario: Scenario, seed: int) -> dict[str, Any]:
    return draw.plan(fit_to_duration(scenario), seed).summary()


def run_seed(
    scenario: Scenario,
    seed: int,
    *,
    variant: str = "",
    until_s: float | None = None,
    trace: Path | None = None,
    emit: Emit,
    progress: Callable[[float], None] | None = None,
) -> SeedResult:
    """Run one seed in this thread and return its result. ``emit`` receives each line as it occurs, the result last.

    ``until_s`` stops the run early and skips the end-of-run checks. ``trace`` is a file that receives a JSON
    line for each delivery and event. If the scenario cannot be run, raises GossamerError before starting.
    """
    run = _Run(
        fit_to_duration(scenario), seed, variant=variant, until_s=until_s, emit=emit, progress=progress
    )
    with (
        run.traced(trace),
        capture_logged_errors(run.log_failure),
        torch.inference_mode(not run.needs_gradients),
        simulating(seed),
    ):
        began_s = time.perf_counter()
        trio.run(run.main, clock=SimClock())
        result = run.result(time.perf_counter() - began_s)
    emit(result)
    return result


@contextlib.contextmanager
def simulating(seed: int) -> Iterator[None]:
    """Within the block, ``trio.run`` on a SimClock is determined by ``seed``, and takes the simulator's shortcuts."""
    torch.set_num_threads(1)
    with (
        deterministic_scheduling(seed),
        fast_sleep(),
        memoize_registers(),
        trust_own_encodings(),
        _reduced_gc(),
    ):
        yield


@contextlib.contextmanager
def _reduced_gc() -> Iterator[None]:
    """Collect garbage 100 times less often within the block, because most objects of a simulation are long-lived.

    Objects that exist before the block stay frozen after it, because unfreezing would include the caller's.
    """
    before = gc.get_threshold()
    gc.collect()
    gc.freeze()
    gc.set_threshold(GC_THRESHOLD, before[1], GC_FULL_EVERY // before[1])
    try:
        yield
    finally:
        gc.set_threshold(*before)


def fit_to_duration(scenario: Scenario) -> Scenario:
    """Return ``scenario`` with its run's steps and merges fitted to ``merge_every_s``, if that is set."""
    if not scenario.merge_every_s:
        return scenario
    count = min(PHASE_MERGES_MAX, max(1, round(scenario.duration_s / scenario.merge_every_s)))
    steps = max(1, round(count * scenario.merge_every_s / scenario.machines.step_s))
    run = replace(scenario.run, train=replace(scenario.run.train, steps=steps))
    if run.schedule.preset == "adaptive":
        run = replace(run, exchange=replace(run.exchange, every_steps=max(1, round(steps / count))))
    else:
        phase = replace(Schedule.of(scenario.run).at(0.0), until=1.0, merges=count)
        run = replace(run, schedule=ScheduleSpec(preset="custom", phases=(phase,)))
    return replace(scenario, run=run)


class _Run:
    def __init__(
        self,
        scenario: Scenario,
        seed: int,
        *,
        variant: str,
        until_s: float | None,
        emit: Emit,
        progress: Callable[[float], None] | None,
    ) -> None:
        self._plan = draw.plan(scenario, seed)
        self._scenario = scenario = self._plan.apply_to(scenario)
        self.needs_gradients = scenario.learner.kind != "quadratic"
        self._seed = seed
        self._variant = variant
        self._runs_to_end = until_s is None or until_s >= scenario.duration_s
        self._end_s = scenario.duration_s if until_s is None else min(until_s, scenario.duration_s)
        self._emit = emit
        self._progress = progress
        marks = scenario.learner.marks
        self._marks = (
            quadratic_marks(marks, scenario.run, scenario.parameters, scenario.scale) if marks else None
        )
        self._learners = learner_factory(scenario, seed, self._marks)
        self._topology = draw_topology(scenario.topology, scenario.nodes, draw.generator(seed, "topology"))
        self._trace = Trace()
        self._failures: list[Failure] = []
        self._scope = trio.CancelScope()
        self._now_s = 0.0
        self._deliveries = 0
        self._summary: dict[str, float] = {}
        self._core: tuple[int, ...] = ()

    @contextlib.contextmanager
    def traced(self, path: Path | None) -> Iterator[None]:
        if path is None:
            yield
            return
        try:
            file = path.open("w", encoding="utf-8")
        except OSError as error:
            raise GossamerError(
                f"cannot write the trace to {path}: {error.strerror}",
                why="it gets a line for each delivery and event",
                fix="name a file in a folder that exists: --trace FILE",
            ) from error
        with file:
            self._trace = Trace(file)
            yield

    async def main(self) -> None:
        scenario = self._scenario
        async with (
            open_sim_network(draw.generator(self._seed, "network")) as network,
            trio.open_nursery() as nursery,
        ):
            network.trace = self._trace
            world = self._build(network, nursery)
            metrics = SimMetrics(
                world,
                self._record_event,
                exact_loss=scenario.learner.kind == "quadratic",
                founders=scenario.nodes - scenario.arrivals.later,
            )
            all_checkers = checkers.build(world, self._fail, self._marks, scenario.liveness.healing_s_max)
            world.observers += [metrics, *all_checkers]
            with self._scope:
                await self._phases(world, metrics, all_checkers)
                for checker in all_checkers if self._runs_to_end else ():
                    checker.finished(trio.current_time())
                    self._summary |= checker.summary()
                self._judge(metrics)
            self._now_s = trio.current_time()
            self._deliveries = network.deliveries
            nursery.cancel_scope.cancel()

    def _build(self, network: SimNetwork, nursery: trio.Nursery) -> World:
        scenario, seed = self._scenario, self._seed
        numbers: dict[PeerId, int] = {}
        network.draw_links(
            lambda source, target: draw.link(scenario, seed, numbers.get(source, 0), numbers.get(target, 0))
        )
        network.breaks_per_s = scenario.network.breaks_per_hour / 3600
        self._world = World(
            network,
            nursery,
            spec=scenario.run,
            seed=seed,
            learners=self._learners,
            signer=SIGNERS[scenario.machines.signatures],
            eligible=self._eligible if scenario.topology != "full" else None,
            failed=self._node_failed,
            scale=scenario.scale,
        )
        if scenario.jobs:
            self._world.measures = ("start", "merged", "curve")
        self._numbers = numbers
        for _ in range(scenario.nodes):
            self._add_machine()
        return self._world

    def _add_machine(self) -> SimMachine:
        scenario, number = self._scenario, len(self._world.machines)
        own = draw.hardware(scenario, self._seed, number)
        disk = SimDisk(
            capacity_bytes=scenario.disk_bytes,
            rng=draw.generator(self._seed, "disk", number),
            windows_rules=scenario.machines.windows_disks,
        )
        disk.operation_s = own.disk_s
        machine = self._world.add_machine(
            disk=disk,
            compute=SimCompute(slowness=own.slowness),
            costs=Costs.of_model(scenario.model_values, step_s=scenario.machines.step_s),
            trains=not scenario.nodes - scenario.keepers <= number < scenario.nodes,
        )
        machine.runs_ahead = own.runs_ahead
        if own.skips_snapshots:
            machine.size_policy = without_snapshots
        self._numbers[machine.peer] = number
        network = self._world.network
        network.set_bandwidth(
            machine.peer, up_bytes_per_s=own.up_bytes_per_s, down_bytes_per_s=own.down_bytes_per_s
        )
        if own.undiallable:
            network.undiallable.add(machine.peer)
        return machine

    def _eligible(self, peer: PeerId, other: PeerId) -> bool:
        """Return whether the topology lets two peers mix. Machines that joined later may mix with any peer."""
        mine, theirs = self._numbers[peer], self._numbers.get(other, math.inf)
        if max(mine, theirs) >= self._topology.members:
            return True
        return theirs in self._neighbours(mine)

    def _neighbours(self, number: int) -> tuple[int, ...]:
        """Return a machine's neighbours in the topology. Machines that joined later have none."""
        return self._topology.neighbours(number) if number < self._topology.members else ()

    async def _phases(
        self, world: World, metrics: SimMetrics, all_checkers: Sequence[checkers.Checker]
    ) -> None:
        end_s = self._end_s
        faults = FaultInjector(
            world,
            self._scenario,
            self._plan,
            seed=self._seed,
            record_event=self._record_event,
            add_machine=self._add_machine,
            neighbours=self._neighbours,
        )
        clock = sim_clock()
        for period in self._plan.quiet_periods(self._scenario):
            clock.at(period.start_s, clock.coalesce_timers, period.slack_s, min(period.end_s, end_s))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._monitor, metrics, all_checkers)
            with trio.move_on_at(min(self._plan.calm_at_s, end_s)):
                await faults.run()
                await trio.sleep_forever()
            if self._scenario.liveness.last_s and end_s > self._plan.calm_at_s:
                liveness = LivenessPhase(
                    world,
                    self._scenario,
                    self._seed,
                    self._record_event,
                    gone=faults.gone,
                    was_all_off=self._plan.outage is not None,
                )
                self._core = liveness.core
                with trio.move_on_at(end_s):
                    await liveness.run(nursery)
            nursery.cancel_scope.cancel()

    async def _monitor(self, metrics: SimMetrics, all_checkers: Sequence[checkers.Checker]) -> None:
        next_sample_s = 0.0
        while True:
            now_s = trio.current_time()
            for checker in all_checkers:
                checker.sample(now_s)
            metrics.meter()
            if now_s >= next_sample_s:
                next_sample_s = now_s + self._scenario.sample_every_s
                self._emit(metrics.sample(self._seed, self._variant))
                if self._progress is not None:
                    self._progress(now_s)
            await trio.sleep(CHECK_EVERY_S)

    def _judge(self, metrics: SimMetrics) -> None:
        self._emit(metrics.sample(self._seed, self._variant))
        self._summary |= metrics.summary()
        for expected in self._scenario.expect if self._runs_to_end else ():
            self._expect(expected)

    def _expect(self, expected: ExpectSpec) -> None:
        value = self._summary.get(expected.metric, math.nan)
        low = -math.inf if expected.at_least is None else expected.at_least
        high = math.inf if expected.at_most is None else expected.at_most
        if math.isnan(value):
            self._fail(
                "expect",
                f"{expected.metric} was never measured, perhaps because the run was too short: see --duration",
                None,
            )
        elif not low <= value <= high:
            bounds = f"{'' if expected.at_least is None else f'at least {low:g} '}"
            bounds += f"{'' if expected.at_most is None else f'at most {high:g}'}"
            self._fail("expect", f"{expected.metric} is {value:g}, expected {bounds.strip()}", None)

    def _fail(self, checker: str, what: str, machine: int | None) -> None:
        if len(self._failures) < FAILURES_MAX:
            at_s = _virtual_time_s()
            self._failures.append(Failure(checker=checker, what=what, at_s=at_s, machine=machine))
        self._scope.cancel()

    def _node_failed(self, machine: SimMachine, error: BaseException) -> None:
        if machine.honest:
            self._fail("crash", f"a node ended with {describe_error(error)}", machine.number)

    def log_failure(self, text: str) -> None:
        self._fail("log", text, None)

    def _record_event(self, what: str, machines: Sequence[int], detail: str, until_s: float | None) -> None:
        event = Event(
            seed=self._seed,
            variant=self._variant,
            at_s=trio.current_time(),
            what=what,
            machines=sorted(machines),
            detail=detail,
            until_s=until_s,
        )
        self._trace.add_event(event)
        self._emit(event)

    def result(self, wall_s: float) -> SeedResult:
        return SeedResult(
            seed=self._seed,
            variant=self._variant,
            verdict="failed" if self._failures else "passed",
            failures=self._failures,
            drawn=self._plan.summary() | {"core": list(self._core)},
            trace=self._trace.hexdigest(),
            virtual_s=self._now_s,
            wall_s=wall_s,
            deliveries=self._deliveries,
            summary=self._summary
            | {
                "deliveries_per_s": self._deliveries / max(wall_s, 1e-9),
                "speedup": self._now_s / max(wall_s, 1e-9),
            },
        )


def _virtual_time_s() -> float:
    try:
        return trio.current_time()
    except RuntimeError:
        return math.nan
