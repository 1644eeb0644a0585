"""A machine runs one process at a time across stops and restarts, and crash points fire where they should."""

import errno
import os
from collections.abc import Callable

import pytest
import trio

from gossamer.netsim.world.crash_injection import at_operation
from gossamer.netsim.world.world import RESTART_S, World
from tests.netsim.checked_world import merging_every, simulate
from tests.sim.step_counter import StepCounter

ENDS: dict[str, Callable[[World, int], None]] = {
    "kill": World.kill,
    "power-cut": World.power_cut,
    "interrupt": World.interrupt,
    "stop": World.stop,
}


class Log:
    """Records the starts and stops in a world."""

    def __init__(self, world: World) -> None:
        self.lines: list[tuple[str, int]] = []
        world.observers.append(self)

    def started(self, machine: object) -> None:
        self.lines.append(("started", machine.number))  # type: ignore[attr-defined]

    def stopped(self, machine: object, how: str) -> None:
        self.lines.append((how, machine.number))  # type: ignore[attr-defined]


def play(script: Callable[[World], object], *, machines: int = 2) -> None:
    """Run ``script`` in a world whose machines are off, and assert that nothing failed or leaked."""
    assert simulate(script, machines=machines, spec=merging_every(10), checked=False) == []  # type: ignore[arg-type]


@pytest.mark.parametrize("end", ENDS)
def test_immediate_restart_starts_exactly_one_process(end: str) -> None:
    async def script(world: World) -> None:
        log = Log(world)
        await world.start(0)
        await trio.sleep(3)
        ENDS[end](world, 0)
        world.switch_on(0)
        await trio.sleep(4 * RESTART_S)
        assert [what for what, _ in log.lines if what == "started"] == ["started"] * 2
        assert len(world.machines[0].starts_s) == 2
        assert world.machines[0].node is not None

    play(script)


def test_only_the_last_request_counts() -> None:
    async def script(world: World) -> None:
        await world.start(0)
        for _ in range(3):
            world.kill(0)
            started = world.switch_on(0)
        await started.wait()
        world.kill(0)
        world.switch_on(0)
        world.kill(0)
        await trio.sleep(3 * RESTART_S)
        assert world.machines[0].node is None
        assert len(world.machines[0].starts_s) == 2

    play(script)


@pytest.mark.parametrize("end", ENDS)
def test_process_can_end_before_its_node_is_built(end: str) -> None:
    async def script(world: World) -> None:
        log = Log(world)
        machine = world.machines[0]
        machine.disk.operation_s = 1.0
        started = world.switch_on(0)
        await trio.sleep(0.5)
        ENDS[end](world, 0)
        await trio.sleep(10)
        assert not started.is_set()
        assert log.lines == []
        assert machine.process is None
        machine.disk.operation_s = 0.0
        await world.start(0)

    play(script)


def test_leaving_before_the_node_is_built_is_immediate() -> None:
    async def script(world: World) -> None:
        world.machines[0].disk.operation_s = 1.0
        world.switch_on(0)
        await trio.sleep(0.5)
        await world.leave(0)
        assert trio.current_time() == 0.5

    play(script)


def test_failed_startup_is_retried() -> None:
    async def script(world: World) -> None:
        disk = world.machines[0].disk
        capacity, disk.capacity_bytes = disk.capacity_bytes, 0
        started = world.switch_on(0)
        await trio.sleep(2.5 * RESTART_S)
        assert not started.is_set()
        disk.capacity_bytes = capacity
        await started.wait()
        assert trio.current_time() == 3 * RESTART_S

    play(script)


@pytest.mark.parametrize("end", ENDS)
def test_a_machine_can_be_switched_off_between_two_attempts(end: str) -> None:
    async def script(world: World) -> None:
        disk = world.machines[0].disk
        capacity, disk.capacity_bytes = disk.capacity_bytes, 0
        world.switch_on(0)
        await trio.sleep(1)
        ENDS[end](world, 0)
        await world.machines[0].ended.wait()
        assert trio.current_time() == 1
        disk.capacity_bytes = capacity
        await world.start(0)
        assert trio.current_time() == 1

    play(script)


def test_each_stop_is_reported_once_with_its_cause() -> None:
    async def script(world: World) -> None:
        log = Log(world)
        for end in ENDS.values():
            await world.start(0)
            await trio.sleep(1)
            end(world, 0)
            await world.machines[0].ended.wait()
        world.kill(0)
        assert log.lines[1::2] == [("killed", 0), ("power-cut", 0), ("interrupted", 0), ("left", 0)]
        assert len(log.lines) == 8

    play(script)


def test_interrupt_closes_connections_and_writes_nothing() -> None:
    async def script(world: World) -> None:
        await world.start(0)
        other = await world.start(1, bootstrap=0)
        await trio.sleep(3)
        disk, peer = world.machines[0].disk, world.machines[0].peer
        at = disk.operations
        assert peer in other.runtime.transport.peers()
        world.interrupt(0)
        await trio.sleep(0.1)
        assert peer not in other.runtime.transport.peers()
        assert disk.operations == at

    play(script)


# --- crash points -----------------------------------------------------------------------------------------------


def test_step_counter_covers_one_machine_across_incarnations() -> None:
    async def script(world: World) -> None:
        acted: list[int] = []
        counters = [
            StepCounter(machine, at=50, action=lambda number=machine.number: acted.append(number))
            for machine in world.machines
        ]
        for counter in counters:
            trio.lowlevel.add_instrument(counter)
        await world.start(0)
        await trio.sleep(5)
        first, second = counters
        assert (second.steps, second.tasks, second.acted) == (0, set(), False)
        assert first.steps > 50
        assert acted == [0]
        assert len(first.tasks) > 10
        world.kill(0)
        await trio.sleep(1)
        assert first.tasks == set()
        before = first.steps
        await world.start(0)
        await world.start(1)
        await trio.sleep(5)
        assert first.steps > before
        assert second.steps > 50
        assert acted == [0, 1], "each once"

    play(script)


def test_action_runs_before_the_chosen_step() -> None:
    async def script(world: World) -> None:
        seen: list[int] = []
        counter = StepCounter(world.machines[0], at=0, action=lambda: seen.append(counter.steps))
        trio.lowlevel.add_instrument(counter)
        world.switch_on(0)
        assert counter.steps == 0
        await trio.sleep(1)
        assert seen == [1]
        assert counter.acted

    play(script)


def test_disk_action_runs_once_before_or_after_the_operation() -> None:
    async def script(world: World) -> None:
        disk = world.machines[0].disk
        seen: list[tuple[str, int, bool]] = []

        def look(moment: str) -> None:
            seen.append((moment, disk.operations, bool(disk.files_in(""))))

        at_operation(disk, 2, "before", lambda: look("before"))
        await disk.list("")
        await disk.write_atomic("first", b"1")
        at_operation(disk, 3, "after", lambda: look("after"))
        await disk.write_atomic("second", b"2")
        await disk.write_atomic("third", b"3")
        at_operation(disk, 1, "after", lambda: look("overdue"))
        await disk.list("")
        assert seen == [("before", 2, False), ("after", 3, True), ("overdue", 5, True)]

    play(script)


@pytest.mark.sweep
@pytest.mark.parametrize("unreadable", ["node.json", "peers.json", "merges/promise", "merges/records/"])
def test_unreadable_file_does_not_prevent_startup(unreadable: str) -> None:

    async def script(world: World) -> None:
        await world.start_all()
        await trio.sleep(15)  # Beyond the first merge.
        await world.leave(1)
        disk = world.machines[1].disk
        path = next(
            path for path in disk.files_in(unreadable.rpartition("/")[0]) if path.startswith(unreadable)
        )
        read = disk.read

        async def failing_read(requested: str) -> bytes:
            if requested == path:
                raise OSError(errno.EIO, os.strerror(errno.EIO))
            return await read(requested)

        disk.read = failing_read  # type: ignore[method-assign]
        world.switch_on(1)
        await trio.sleep(10)
        assert world.machines[1].node is not None
        assert len(world.machines[1].starts_s) == 2

    play(script, machines=3)
