"""Crash-recovery harness: three nodes merge a few times in seven virtual seconds, while one
dies and restarts.

Wherever the victim dies, none of its tasks survive, no peer keeps a stream to it, it can resume from its
disk, the checkers pass, all nodes converge on one chain, and the next merge includes all members. The same
must hold if a timeout expires early at any task step.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

import pytest
import trio

from gossamer.gossip.membership.states import BEHIND
from gossamer.netsim.world.crash_injection import Moment, at_operation
from gossamer.netsim.world.network import SimHost
from gossamer.netsim.world.queries import global_weights_of, have_one_head, height_of
from gossamer.netsim.world.trainer import trainer_of
from gossamer.netsim.world.world import SimMachine, World, without_snapshots
from gossamer.node.weights.mode import WeightsNode
from gossamer.training.spec.run_spec import RunSpec, parse_run_spec
from tests.netsim.checked_world import simulate
from tests.netsim.plain_specs import plain_spec
from tests.sim.step_counter import StepCounter

SPEC = parse_run_spec("""
name = "deaths"
train.steps = 50
exchange.every_steps = 17
merge = { wait_s_max = 2, period_s = 3 }
""")
ROTATING = parse_run_spec("""
name = "deaths"
train.steps = 48
exchange.every_steps = 8
outer.shards = 4
merge = { wait_s_max = 2, period_s = 3 }
""")
"""One rotation lies between its first and its last merge."""
EXCHANGING = plain_spec("""
name = "deaths"
[train]
steps = 50
[exchange]
every_steps = 5
fragments = 2
[schedule]
preset = "custom"
phases = [{ until = 1.0, merges = 2 }]
[merge]
wait_s_max = 2
period_s = 3
""")
both_specs = pytest.mark.parametrize("spec", [SPEC, EXCHANGING], ids=["default", "exchanges"])
all_specs = pytest.mark.parametrize(
    "spec", [SPEC, ROTATING, EXCHANGING], ids=["default", "shards", "exchanges"]
)
MACHINES = 3
POLL_S = 0.1
AWAY_S = 0.5
DONE_S = 60.0
"""Deadline for the run to finish, whatever the faults."""
MERGE_S = 30.0
STOP_S_MAX = 10.0
"""Time allowed for a clean stop. A cancelled process must end immediately."""

Terminator = Callable[[World, int], None]
TERMINATORS: dict[str, Terminator] = {
    "interrupt": World.interrupt,
    "kill": World.kill,
    "power-cut": World.power_cut,
    "stop": World.stop,
}


@dataclass(frozen=True)
class Death:
    """How and when one incarnation ends: before a task step, or before or after a disk operation (counted from 1)."""

    terminate: Terminator
    step: float = math.inf
    operation: float = math.inf
    moment: Moment = "before"


@dataclass(frozen=True)
class TrainerDeath:
    """The trainer of the victim's last incarnation dies before a disk operation, and is back after ``restart_s``."""

    operation: int
    restart_s: float


@dataclass
class RunResult:
    """The problems found and the counts taken in one simulated run."""

    problems: list[str] = field(default_factory=list)
    steps: int = 0
    """Task steps of the victim's last incarnation, until the run finished."""
    operations: int = 0
    """Disk operations of the victim's last incarnation."""
    timed_steps: dict[int, str] = field(default_factory=dict)
    """The victim's task steps that ran under a timeout, mapped to the task's name."""
    timeout_forced: bool = False
    """True if a timeout was made to expire early."""


class TimeoutFinder(StepCounter):
    """A StepCounter that also notes which steps run under a pending timeout."""

    def __init__(
        self, machine: SimMachine, result: RunResult, *, at: float, action: Callable[[], None]
    ) -> None:
        super().__init__(machine, at=at, action=action)
        self._timed_steps = result.timed_steps

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        if task in self.tasks and enclosing_timeout(task) is not None:
            self._timed_steps[self.steps] = task.name
        super().before_task_step(task)


def enclosing_timeout(task: trio.lowlevel.Task) -> trio.CancelScope | None:
    """Return the innermost cancel scope with a deadline around ``task``, or None if there is none or it has expired."""
    status = task._cancel_status
    while status is not None and status._scope.deadline == math.inf:
        status = status._parent
    return status._scope if status is not None and status._scope.deadline > trio.current_time() else None


def run_with_deaths(
    *deaths: Death,
    trainer_death: TrainerDeath | None = None,
    victim: int = 1,
    seed: int = 1,
    spec: RunSpec = SPEC,
    has_marks: bool = False,
) -> RunResult:
    """Run the swarm while the victim dies once for each of ``deaths`` and then runs to completion."""
    result = RunResult()

    async def script(world: World) -> None:
        machine = world.machines[victim]
        for other in range(MACHINES):
            world.machines[other].runs_ahead = spec is not EXCHANGING
            if (other + seed) % 2 == 0:
                world.machines[other].size_policy = without_snapshots
            if other != victim:
                world.switch_on(other, bootstrap=(0,) if other else None)
        for death in deaths:
            result.problems += await run_incarnation(world, machine, death)
        counter = StepCounter(machine, action=lambda: None)
        trio.lowlevel.add_instrument(counter)
        operations = machine.disk.operations
        if trainer_death is not None:
            kill = partial(world.kill_trainer, victim, trainer_death.restart_s)
            at_operation(machine.disk, operations + trainer_death.operation, "before", kill)
        switch_on(world, machine)
        problems = await until_done(world)
        machine.disk.on_operation = None
        result.steps = counter.steps
        result.operations = machine.disk.operations - operations
        result.problems += problems or await merge_once_more(world)

    result.problems += map(
        str, simulate(script, machines=MACHINES, seed=seed, spec=spec, has_marks=has_marks)
    )
    return result


def run_with_early_timeout(
    step: float = math.inf, *, victim: int = 1, seed: int = 1, spec: RunSpec = SPEC
) -> RunResult:
    """Run the swarm without crashes, but expire the timeout around the victim's task step ``step`` early."""
    result = RunResult()

    async def script(world: World) -> None:
        def expire() -> None:
            scope = enclosing_timeout(trio.lowlevel.current_task())
            if scope is not None:
                scope.cancel()
                result.timeout_forced = True

        counter = TimeoutFinder(world.machines[victim], result, at=step, action=expire)
        trio.lowlevel.add_instrument(counter)
        for machine in world.machines:
            switch_on(world, machine)
        problems = await until_done(world)
        if not problems and not counter.acted:
            # The timeout will expire during this merge, so only the following merge must include all members.
            await merge_once_more(world)
            problems = await until_done(world)
        trio.lowlevel.remove_instrument(counter)
        result.problems += problems or await merge_once_more(world)

    result.problems += map(str, simulate(script, machines=MACHINES, seed=seed, spec=spec))
    return result


async def until_done(world: World) -> list[str]:
    """Wait for the run to finish, and return a list of problems if it does not."""
    with trio.move_on_after(DONE_S):
        while not all_done(world):
            await trio.sleep(POLL_S)
        return []
    return ["the run is not done: " + "; ".join(map(describe_node, running_nodes(world)))]


async def merge_once_more(world: World) -> list[str]:
    """Run one undisturbed merge, and return a list of problems if any member is missing from it."""
    report = await running_nodes(world)[0].mode.merge_now(MERGE_S)
    missing = MACHINES - len(report.contributors)
    return [f"{missing} members are missing from the next merge"] if missing else []


async def run_incarnation(world: World, machine: SimMachine, death: Death) -> list[str]:
    """Start ``machine``, end it as ``death`` specifies, and return a description of each leaked resource."""
    living = trio.CancelScope()
    hosts: list[SimHost] = []

    def die() -> None:
        living.cancel()
        hosts.extend(host for host in world.network.hosts.values() if host.local.peer == machine.peer)
        death.terminate(world, machine.number)

    counter = StepCounter(machine, at=death.step, action=die)
    trio.lowlevel.add_instrument(counter)
    if death.operation < math.inf:
        at_operation(machine.disk, machine.disk.operations + int(death.operation), death.moment, die)
    switch_on(world, machine)
    with trio.fail_after(DONE_S), living:
        # Wake as ``until_done`` does. Tasks then run in the same order as when their steps were counted.
        while True:
            await trio.sleep(POLL_S)
    with trio.move_on_after(STOP_S_MAX if death.terminate is World.stop else 1e-3):
        await machine.ended.wait()
    problems = [
        f"task {task.name} is still running" for task in sorted(counter.tasks, key=lambda task: task.name)
    ]
    trio.lowlevel.remove_instrument(counter)
    await trio.sleep(AWAY_S)
    problems += [
        f"{host.traffic().streams_open} streams are still open" for host in hosts if host.endpoints()
    ]
    if machine.peer in world.network.hosts:
        problems.append("the victim's host is still up")
    problems += [
        f"machine {host.number} is still connected to the victim"
        for host in world.network.hosts.values()
        if host.endpoint(machine.peer) is not None and death.terminate is not World.power_cut
    ]
    problems += [
        f"worker {name} is still busy" for name, worker in machine.compute._workers.items() if worker.busy
    ]
    return problems


def switch_on(world: World, machine: SimMachine) -> None:
    """Start a new incarnation of ``machine``. It bootstraps from machine 0, or from machine 1 if it is machine 0."""
    world.switch_on(machine.number, bootstrap=(0,) if machine.number else (1,))


def running_nodes(world: World) -> list[WeightsNode]:
    return [machine.node for machine in world.machines if machine.node is not None]


def all_done(world: World) -> bool:
    """Return whether all nodes have rejoined, see each other, have finished, and hold one chain and its
    global weights.
    """
    nodes = running_nodes(world)
    return (
        len(nodes) == MACHINES
        and all(trainer_of(node).has_weights and not node.mode.trainer_problem for node in nodes)
        and all(len(node.contact.members.alive(trio.current_time())) == MACHINES - 1 for node in nodes)
        and not any(
            node.mode.merger.departures.own or node.mode.merger.departures.abstaining() for node in nodes
        )
        and all(node.phase == "finished" and global_weights_of(node) is not None for node in nodes)
        and have_one_head(nodes)
        and all(map(believes_that_all_have_caught_up, nodes))
    )


def believes_that_all_have_caught_up(node: WeightsNode) -> bool:
    """A proposer does not wait for a member whose last heartbeat shows that it is behind."""
    beats = node.contact.members.latest_heartbeats(trio.current_time())
    return all(beat.state != BEHIND for _, beat, _ in beats)


def describe_node(node: WeightsNode) -> str:
    return f"{node.phase} at step {node.step}, height {height_of(node)} {node.current_problem()}"
