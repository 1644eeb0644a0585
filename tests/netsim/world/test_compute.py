"""Simulated compute charges virtual time, runs one call at a time per worker, and can be suspended."""

import pytest
import trio

from gossamer.netsim.world.compute import SimCompute
from gossamer.netsim.world.determinism import SimClock, deterministic_scheduling
from gossamer.node.compute import Compute, Worker


class Machine:
    """A SimCompute that records the order and times of its calls."""

    def __init__(self, slowness: float = 1.0) -> None:
        self.compute: Compute = SimCompute(slowness=slowness)
        self.finished: list[tuple[str, float]] = []

    async def work(self, name: str, worker: Worker = "train", cost_s: float = 1.0) -> None:
        await self.compute.run(
            lambda: self.finished.append((name, trio.current_time())), worker=worker, cost_s=cost_s
        )


async def test_call_runs_after_its_cost_and_returns_its_result(
    autojump_clock: SimClock,
) -> None:
    compute = SimCompute(slowness=10.0)
    assert await compute.run(trio.current_time, worker="train", cost_s=0.5) == 5.0
    compute.slowness = 1.0
    assert await compute.run(trio.current_time, worker="side", cost_s=0.5) == 5.5


async def test_exception_propagates_and_frees_the_worker(autojump_clock: SimClock) -> None:
    compute = SimCompute()
    with pytest.raises(ZeroDivisionError):
        await compute.run(lambda: 1 // 0, worker="train", cost_s=1.0)
    assert await compute.run(trio.current_time, worker="train", cost_s=1.0) == 2.0


@pytest.mark.parametrize("cost_s", [0.0, 1.0])
@pytest.mark.parametrize("seed", range(5))
def test_workers_are_fifo_and_independent(seed: int, cost_s: float) -> None:
    async def main() -> Machine:
        machine = Machine()
        async with trio.open_nursery() as nursery:
            for number in range(4):
                nursery.start_soon(machine.work, f"train-{number}", "train", cost_s)
                nursery.start_soon(machine.work, f"side-{number}", "side", 2 * cost_s)
                await trio.testing.wait_all_tasks_blocked() if cost_s else await trio.lowlevel.checkpoint()
        return machine

    with deterministic_scheduling(seed):
        made = trio.run(main, clock=SimClock()).finished
    for worker, step_s in (("train", cost_s), ("side", 2 * cost_s)):
        assert [entry for entry in made if entry[0].startswith(worker)] == [
            (f"{worker}-{number}", pytest.approx((number + 1) * step_s)) for number in range(4)
        ]


async def test_cancelled_call_never_runs_and_frees_the_worker(
    autojump_clock: SimClock,
) -> None:
    machine = Machine()

    async def cancelled(name: str) -> None:
        with trio.move_on_after(0.5):
            await machine.work(name)

    async with trio.open_nursery() as nursery:
        for name in ("working", "waiting"):
            nursery.start_soon(cancelled, name)
        await trio.sleep(0.1)
        nursery.start_soon(machine.work, "next")
    assert machine.finished == [("next", pytest.approx(1.5))]


async def test_suspension_pauses_both_workers(autojump_clock: SimClock) -> None:
    machine = Machine()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(machine.work, "under way", "train", 2.0)
        await trio.sleep(1.0)
        machine.compute.suspend()
        await trio.sleep(4.0)
        nursery.start_soon(machine.work, "asked meanwhile", "side", 1.0)
        machine.compute.suspend()  # a second, longer suspension
        await trio.sleep(6.0)
        machine.compute.resume()
        await trio.sleep(2.0)
        assert not machine.finished
        machine.compute.resume()
    assert dict(machine.finished) == pytest.approx({"under way": 14.0, "asked meanwhile": 14.0})
    await machine.work("afterwards")
    assert machine.finished[-1] == ("afterwards", pytest.approx(15.0))


@pytest.mark.parametrize(("slowness", "suspended_s", "expected_s"), [(1, 0, 5.5), (20, 0, 15), (1, 30, 35.5)])
async def test_a_change_of_speed_reprices_work_in_progress(autojump_clock, slowness, suspended_s, expected_s):
    compute, began_s = SimCompute(slowness=10.0), trio.current_time()

    async def change_speed():
        await trio.sleep(5)
        compute.suspend()
        await trio.sleep(suspended_s)
        compute.slowness = slowness
        compute.resume()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(change_speed)
        ended_s = await compute.run(trio.current_time, worker="train", cost_s=1.0)
    assert ended_s - began_s == pytest.approx(expected_s)
