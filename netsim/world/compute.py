"""SimCompute: mathematics inline, paid for in virtual seconds.

Owns the two lanes of one machine and how fast it is. A worker thread would break virtual time: the clock does not see
it, so every deadline would pass while it works. Each lane does one thing at a time, in order of asking, as a lane of
``node.compute.ThreadCompute`` does; a call that is cancelled before its time has passed is never made.

Relies on ``netsim.world.determinism.SimClock``, whose timers cost a quarter of trio's.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TypeVar

import trio

from gossamer.netsim.world.determinism import SimClock, sim_clock
from gossamer.node.compute import Lane

T = TypeVar("T")


@dataclass(slots=True)
class _Lane:
    busy: bool = False
    waiting: trio.lowlevel.ParkingLot = field(default_factory=trio.lowlevel.ParkingLot)


@dataclass(slots=True)
class _Working:
    """The task whose time is passing, when that is over, and the suspensions this already allows for."""

    task: trio.lowlevel.Task | None
    due_s: float
    suspended_s: float


class SimCompute:
    """One machine's compute. Implements node.compute.Compute."""

    def __init__(self, *, slowness: float = 1.0) -> None:
        self.slowness = slowness
        """Multiplies every cost (10.0 is a machine ten times slower). May change; work under way keeps its pace."""
        self._lanes: dict[Lane, _Lane] = {"train": _Lane(), "side": _Lane()}
        self._suspensions = 0
        self._suspended_at_s = 0.0
        self._suspended_s = 0.0
        """In all, without the one going on."""
        self._frozen: list[_Working] = []
        """Whose time would have been over during the one going on."""

    def is_wanted(self, lane: Lane) -> bool:
        """Never: what runs has been charged for all of it."""
        return False

    def is_loop_busy(self) -> bool:
        """Never: it takes no virtual time."""
        return False

    def busy_s(self, lane: Lane) -> float:
        """No time, for the same reason."""
        return 0.0

    async def run(self, function: Callable[[], T], *, lane: Lane, cost_s: float) -> T:
        """``function()``, after its cost has passed: what it reads is as of the moment it ends."""
        queue = self._lanes[lane]
        if queue.busy:
            await queue.waiting.park()  # and whoever is done hands the lane over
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
        """Both lanes stop until ``resume`` was called as often as this: work under way waits."""
        if not self._suspensions:
            self._suspended_at_s = trio.current_time()
        self._suspensions += 1

    def resume(self) -> None:
        """One suspension is over."""
        self._suspensions -= 1
        if self._suspensions:
            return
        self._suspended_s += trio.current_time() - self._suspended_at_s
        frozen, self._frozen = self._frozen, []
        for working in frozen:
            self._worked(sim_clock(), working)

    async def _work(self, seconds: float) -> None:
        clock = sim_clock()
        now_s, suspended_s = clock.current_time(), self._suspended_s
        if self._suspensions:
            suspended_s += now_s - self._suspended_at_s
        working = _Working(trio.lowlevel.current_task(), now_s + seconds, suspended_s)

        def abandon(_: object) -> trio.lowlevel.Abort:
            working.task = None
            return trio.lowlevel.Abort.SUCCEEDED

        clock.at(working.due_s, self._worked, clock, working)
        await trio.lowlevel.wait_task_rescheduled(abandon)

    def _worked(self, clock: SimClock, working: _Working) -> None:
        if working.task is None:
            return
        if self._suspensions:
            self._frozen.append(working)
        elif self._suspended_s > working.suspended_s:
            working.due_s += self._suspended_s - working.suspended_s
            working.suspended_s = self._suspended_s
            clock.at(working.due_s, self._worked, clock, working)
        else:
            trio.lowlevel.reschedule(working.task)
