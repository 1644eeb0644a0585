"""Worker threads: each runs its jobs in order, independently of the other, and is never left halfway."""

import threading
from functools import partial

import trio
import trio.testing

from gossamer.node.compute import ThreadCompute


async def test_a_blocked_worker_keeps_its_order_and_does_not_delay_the_other() -> None:
    compute, released, done = ThreadCompute(), threading.Event(), []
    async with trio.open_nursery() as nursery:
        for job in (released.wait, partial(done.append, 1), partial(done.append, 2)):
            nursery.start_soon(partial(compute.run, job, worker="train", cost_s=0.0))
            await trio.testing.wait_all_tasks_blocked()
        await compute.run(partial(done.append, "side"), worker="side", cost_s=0.0)
        released.set()
    assert done == ["side", 1, 2]


async def test_cancellation_drops_a_queued_job_but_waits_for_a_running_one() -> None:
    compute, released, done = ThreadCompute(), threading.Event(), []
    async with trio.open_nursery() as nursery:
        for job in (lambda: done.append(released.wait()), partial(done.append, "queued")):
            nursery.start_soon(partial(compute.run, job, worker="train", cost_s=0.0))
            await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
        released.set()
    assert done == [True]
