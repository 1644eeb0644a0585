"""A small simulated world of quadratic learners with all checkers attached, for testing the checkers."""

import random
from collections.abc import Awaitable, Callable
from functools import partial

import msgspec
import trio

from gossamer.common.limits import DEFAULT_LIMITS, Limits
from gossamer.common.size_policy import UNSCALED, Scale
from gossamer.netsim.checkers import Checker, ReportFailure, build, task_census
from gossamer.netsim.learners.quadratic import MarkingQuadratic, Quadratic, QuadraticProblem, quadratic_marks
from gossamer.netsim.results import Failure
from gossamer.netsim.world.determinism import SimClock, fast_sleep
from gossamer.netsim.world.disk import SimDisk, real_disk_bytes
from gossamer.netsim.world.network import LinkModel, open_sim_network
from gossamer.netsim.world.world import LearnerFactory, SimMachine, World
from gossamer.training.spec.run_spec import RunSpec, parse_run_spec, run_id
from tests.conftest import deterministic_run
from tests.netsim.plain_specs import plain_spec

SPEC = parse_run_spec("""
name = "checked"
train.steps = 6000
exchange.every_steps = 600
merge.wait_s_max = 10
merge.period_s = 15
""")
"""The defaults of ``train new``. At 0.1 s per step, it merges once a minute for ten minutes."""
EXCHANGING = plain_spec("""
name = "checked"
[train]
steps = 6000
[exchange]
every_steps = 50
fragments = 2
[schedule]
preset = "custom"
phases = [{ until = 1.0, merges = 10 }]
[merge]
wait_s_max = 10
period_s = 15
""")
"""The same with gossip exchanges, and plain averages on a fixed schedule."""
STEP_S = 0.1
LONG_STEP_S = 0.5
"""Steps are half the cost of a simulation, so tests that last minutes take longer ones."""
SAMPLE_S = 2.0
PROBLEM = QuadraticProblem()
MARKS = 768
MARKED_PROBLEM = QuadraticProblem(dimension=8192, heterogeneity=0.3, learning_rate=1e-4)

Script = Callable[[World], Awaitable[None]]


def with_merge(spec: RunSpec, **changes: object) -> RunSpec:
    """Return ``spec`` with changed merge settings."""
    return msgspec.structs.replace(spec, merge=msgspec.structs.replace(spec.merge, **changes))


def merging_every(seconds: float, spec: RunSpec = SPEC, *, step_s: float = STEP_S) -> RunSpec:
    exchange = msgspec.structs.replace(spec.exchange, every_steps=round(seconds / step_s))
    return msgspec.structs.replace(spec, exchange=exchange)


def simulate(
    script: Script,
    *,
    machines: int = 4,
    seed: int = 1,
    spec: RunSpec = SPEC,
    checked: bool = True,
    problem: QuadraticProblem = PROBLEM,
    step_s: float = STEP_S,
    limits: Limits = DEFAULT_LIMITS,
    scale: Scale = UNSCALED,
    healing_s_max: float = 0.0,
    has_marks: bool = False,
) -> list[Failure]:
    """Run ``script`` in a world whose machines start switched off, and return the checkers' failures."""
    failures: list[Failure] = []

    def report(checker: str, what: str, machine: int | None) -> None:
        failures.append(Failure(checker=checker, what=what, at_s=trio.current_time(), machine=machine))

    marks = quadratic_marks(MARKS, spec, MARKED_PROBLEM.dimension) if has_marks else None

    def learner(machine: SimMachine) -> Quadratic:
        run, part = run_id(spec), (machine.number % machines + 1, machines)
        own = machine.spec
        if marks is not None:
            return MarkingQuadratic(own, MARKED_PROBLEM, marks, run=run, peer=machine.peer, part=part)
        quadratic = Quadratic(own, problem, run=run, peer=machine.peer, part=part)
        if spec.shared_data:
            quadratic.read_data(machine.peer)
        return quadratic

    def checkers(world: World) -> list[Checker]:
        return build(world, report, marks, healing_s_max) if checked else []

    with deterministic_run(seed), fast_sleep():
        trio.run(
            partial(
                _simulate, script, machines, seed, spec, report, checkers, learner, step_s, limits, scale
            ),
            clock=SimClock(),
        )
    return failures


def caught(failures: list[Failure]) -> set[str]:
    """Return the names of the checkers that failed."""
    return {failure.checker for failure in failures}


async def _simulate(
    script: Script,
    machines: int,
    seed: int,
    spec: RunSpec,
    report: ReportFailure,
    build_checkers: Callable[[World], list[Checker]],
    learner: LearnerFactory,
    step_s: float,
    limits: Limits,
    scale: Scale,
) -> None:
    with task_census(report):
        async with (
            open_sim_network(random.Random(seed), link=LinkModel(), limits=limits) as network,
            trio.open_nursery() as nursery,
        ):
            world = World(
                network,
                nursery,
                spec=spec,
                seed=seed,
                learners=learner,
                scale=scale,
                failed=lambda machine, error: report("crash", repr(error), machine.number),
            )
            for number in range(machines):
                machine = world.add_machine(disk=SimDisk(rng=random.Random(f"{seed}/{number}")))
                if scale.enlarges:
                    machine.disk.capacity_bytes = real_disk_bytes(scale)
                machine.costs = type(machine.costs)(step_s=step_s)
            checkers = build_checkers(world)
            world.observers.extend(checkers)
            nursery.start_soon(_sample, checkers)
            await script(world)
            for checker in checkers:
                checker.finished(trio.current_time())
            nursery.cancel_scope.cancel()


async def _sample(checkers: list[Checker]) -> None:
    while True:
        await trio.sleep(SAMPLE_S)
        for checker in checkers:
            checker.sample(trio.current_time())
