"""Simulated compute: functions run inline, and their cost is charged in virtual seconds.

The virtual clock cannot see a real thread, so every deadline would expire while one works. As in production,
each worker runs one call at a time in FIFO order. A call that is cancelled before its cost has elapsed never
runs. Waiting uses ``SimClock`` timers, which cost a quarter as much as trio's.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

import trio

from gossamer.netsim.world.determinism import SimClock, sim_clock
from gossamer.node.compute import Worker


@dataclass(slots=True)
class _WorkerQueue:
    busy: bool = False
    job: _Job | None = None
    waiting: trio.lowlevel.ParkingLot = field(default_factory=trio.lowlevel.ParkingLot)


@dataclass(slots=True)
class _Job:
    """A task that waits until ``due_s``, which accounts for ``suspended_s`` of total suspension."""

    task: trio.lowlevel.Task | None
    due_s: float
    suspended_s: float


class SimCompute:
    """One machine's CPU. Implements ``node.compute.Compute``."""

    def __init__(self, *, slowness: float = 1.0) -> None:
        self._slowness = slowness
        self._workers: dict[Worker, _WorkerQueue] = {"train": _WorkerQueue(), "side": _WorkerQueue()}
        self._suspensions = 0
        self._suspended_at_s = 0.0
        self._suspended_s = 0.0
        """The total suspended time, excluding the current suspension."""
        self._frozen: list[_Job] = []
        """Jobs that came due during the current suspension."""

    @property
    def slowness(self) -> float:
        """A multiplier on every cost. Changing it also affects what is left of the work in progress."""
        return self._slowness

    @slowness.setter
    def slowness(self, slowness: float) -> None:
        before, self._slowness = self._slowness, slowness
        for queue in self._workers.values():
            if slowness != before and (job := queue.job) and (task := job.task):
                now_s, job.task = trio.current_time(), None
                left_s = job.due_s - now_s + self._suspended_until(now_s) - job.suspended_s
                self._schedule(queue, task, max(0.0, left_s) * slowness / before)

    async def run[T](self, function: Callable[[], T], *, worker: Worker, cost_s: float) -> T:
        """Wait for the cost to elapse and then call ``function``, which therefore sees the state at the end."""
        queue = self._workers[worker]
        if queue.busy:
            await queue.waiting.park()  # the previous call hands the worker over
        queue.busy = True
        try:
            await self._work(queue, cost_s * self._slowness)
            return function()
        finally:
            if queue.waiting:
                queue.waiting.unpark()
            else:
                queue.busy = False

    @property
    def is_suspended(self) -> bool:
        return self._suspensions > 0

    def suspend(self) -> None:
        """Pause both workers, including work in progress, until a matching ``resume``. Calls may nest."""
        if not self._suspensions:
            self._suspended_at_s = trio.current_time()
        self._suspensions += 1

    def resume(self) -> None:
        self._suspensions -= 1
        if self._suspensions:
            return
        self._suspended_s += trio.current_time() - self._suspended_at_s
        frozen, self._frozen = self._frozen, []
        for job in frozen:
            self._on_due(sim_clock(), job)

    def _suspended_until(self, now_s: float) -> float:
        return self._suspended_s + (now_s - self._suspended_at_s if self._suspensions else 0.0)

    async def _work(self, queue: _WorkerQueue, seconds: float) -> None:
        def abandon(_: object) -> trio.lowlevel.Abort:
            assert queue.job is not None
            queue.job.task = None
            return trio.lowlevel.Abort.SUCCEEDED

        self._schedule(queue, trio.lowlevel.current_task(), seconds)
        await trio.lowlevel.wait_task_rescheduled(abandon)

    def _schedule(self, queue: _WorkerQueue, task: trio.lowlevel.Task, seconds: float) -> None:
        clock = sim_clock()
        now_s = clock.current_time()
        job = queue.job = _Job(task, now_s + seconds, self._suspended_until(now_s))
        clock.at(job.due_s, self._on_due, clock, job)

    def _on_due(self, clock: SimClock, job: _Job) -> None:
        if job.task is None:
            return
        if self._suspensions:
            self._frozen.append(job)
        elif self._suspended_s > job.suspended_s:
            job.due_s += self._suspended_s - job.suspended_s
            job.suspended_s = self._suspended_s
            clock.at(job.due_s, self._on_due, clock, job)
        else:
            trio.lowlevel.reschedule(job.task)
            job.task = None
