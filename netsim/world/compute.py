"""Simulated compute: functions run inline, and their cost is charged in virtual seconds.

The virtual clock cannot see a real thread, so every deadline would expire while one works. As in production,
each worker runs one call at a time in FIFO order. A call that is cancelled before its cost has elapsed never
runs. Waiting uses ``SimClock`` timers, which cost a quarter as much as trio's.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TypeVar

import trio

from gossamer.netsim.world.determinism import SimClock, sim_clock
from gossamer.node.compute import Worker

T = TypeVar("T")


@dataclass(slots=True)
class _WorkerQueue:
    busy: bool = False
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
        self.slowness = slowness
        """A multiplier on every cost. Changing it does not affect work in progress."""
        self._workers: dict[Worker, _WorkerQueue] = {"train": _WorkerQueue(), "side": _WorkerQueue()}
        self._suspensions = 0
        self._suspended_at_s = 0.0
        self._suspended_s = 0.0
        """The total suspended time, excluding the current suspension."""
        self._frozen: list[_Job] = []
        """Jobs that came due during the current suspension."""

    async def run(self, function: Callable[[], T], *, worker: Worker, cost_s: float) -> T:
        """Wait for the cost to elapse and then call ``function``, which therefore sees the state at the end."""
        queue = self._workers[worker]
        if queue.busy:
            await queue.waiting.park()  # the previous call hands the worker over
        queue.busy = True
        try:
            await self._work(cost_s * self.slowness)
            return function()
        finally:
            if queue.waiting:
                queue.waiting.unpark()
            else:
                queue.busy = False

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

    async def _work(self, seconds: float) -> None:
        clock = sim_clock()
        now_s, suspended_s = clock.current_time(), self._suspended_s
        if self._suspensions:
            suspended_s += now_s - self._suspended_at_s
        job = _Job(trio.lowlevel.current_task(), now_s + seconds, suspended_s)

        def abandon(_: object) -> trio.lowlevel.Abort:
            job.task = None
            return trio.lowlevel.Abort.SUCCEEDED

        clock.at(job.due_s, self._on_due, clock, job)
        await trio.lowlevel.wait_task_rescheduled(abandon)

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
