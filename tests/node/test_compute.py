"""Worker threads: what a running job can observe about the queue and the event loop."""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace

import pytest
import trio

from gossamer.node.compute import ThreadCompute
from gossamer.node.costs import Costs
from gossamer.node.weights.live import SLICE_S_MAX, LiveWeights
from gossamer.training.inner.learner import SliceReport


async def test_running_job_sees_queued_jobs() -> None:
    compute, seen, checked = ThreadCompute(), threading.Event(), threading.Event()

    def run_on(is_wanted: Callable[[], bool]) -> bool:
        before = is_wanted()
        checked.set()
        while not is_wanted():
            seen.wait(0.001)
        return before

    async with trio.open_nursery() as nursery:

        async def run() -> None:
            wanted = partial(compute.has_waiters, "train")
            assert not await compute.run(partial(run_on, wanted), worker="train", cost_s=0.0)

        nursery.start_soon(run)
        await trio.to_thread.run_sync(checked.wait)
        with trio.fail_after(60):
            assert await compute.run(lambda: 5, worker="train", cost_s=0.0) == 5
    assert not compute.has_waiters("train")


async def test_running_job_sees_whether_the_event_loop_is_busy() -> None:
    compute, idle, held, checked = ThreadCompute(), trio.Event(), threading.Event(), threading.Event()
    token = trio.lowlevel.current_trio_token()

    def check() -> bool:
        while compute.is_loop_busy():
            held.wait(0.001)
        token.run_sync_soon(idle.set)
        held.wait()
        busy = compute.is_loop_busy()
        checked.set()
        return busy

    async def hold_the_loop() -> None:
        await idle.wait()
        held.set()
        checked.wait()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(hold_the_loop)
        assert await compute.run(check, worker="train", cost_s=0.0)


@pytest.mark.parametrize(
    ("busy", "wanted", "step_s", "taken"),
    [
        (False, False, 0.0, 2),
        (True, False, 0.0, 6),
        (True, True, 0.0, 2),
        (True, False, SLICE_S_MAX / 3.5, 4),
    ],
)
async def test_slice_is_extended_while_the_loop_is_busy(
    busy: bool, wanted: bool, step_s: float, taken: int
) -> None:
    losses: list[float] = []

    def run_slice(steps: int) -> SliceReport:
        losses.extend([float(len(losses))] * steps)
        return SliceReport(steps, 10 * steps, losses[-1])

    async def run(work: Callable[[], SliceReport], **_: object) -> SliceReport:
        return work()

    compute = SimpleNamespace(
        run=run,
        is_loop_busy=lambda: busy,
        has_waiters=lambda _: wanted,
        busy_s=lambda _: step_s * len(losses),
    )
    report = await LiveWeights(SimpleNamespace(run_slice=run_slice), compute, Costs()).train(2, 6)
    assert (report.steps, report.tokens) == (taken, 10 * taken)
    assert report.loss == pytest.approx(sum(losses) / taken)
