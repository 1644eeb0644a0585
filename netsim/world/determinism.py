"""Deterministic scheduling and virtual time for trio. All uses of trio's private API are in this module.

trio shuffles each batch of runnable tasks with a module-level RNG, and breaks ties between equal deadlines by
object identity. Both must be pinned to make a seed reproducible. Like trio's MockClock, ``SimClock`` relies
on trio calling ``_autojump`` when every task is blocked. ``tests/netsim/world/test_determinism.py`` fails if
these private names change.
"""

import contextlib
import heapq
import itertools
import math
import random
from collections import UserDict
from collections.abc import Callable, Iterator, MutableSequence
from typing import Any

import trio
import trio._core._run as scheduler
from trio.testing import MockClock

FLAG, GENERATOR = "_ALLOW_DETERMINISTIC_SCHEDULING", "_r"

IDLE_SLEEP_S = 1e9
"""The real sleep time given to trio when nothing is due. ``_autojump`` always runs first."""


@contextlib.contextmanager
def deterministic_scheduling(seed: int) -> Iterator[None]:
    """Within the block, ``trio.run`` schedules tasks as a pure function of ``seed`` and the program."""
    pinned = {FLAG: True, GENERATOR: _FastShuffle(seed)}
    saved = {name: getattr(scheduler, name) for name in pinned}
    for name, value in pinned.items():
        setattr(scheduler, name, value)
    try:
        yield
    finally:
        for name, value in saved.items():
            setattr(scheduler, name, value)


class _FastShuffle(random.Random):
    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.frozen: dict[trio.lowlevel.Task, list[trio.lowlevel.Task]] = {}
        """The root of each frozen tree of tasks, and those of its tasks that have become runnable."""

    def _holds_back(self, task: trio.lowlevel.Task) -> bool:
        root = task
        while root not in self.frozen:
            if root.parent_nursery is None:
                return False
            root = root.parent_nursery.parent_task
        self.frozen[root].append(task)
        return True

    def shuffle(self, x: MutableSequence[Any]) -> None:
        """Remove frozen tasks from a batch, and shuffle it five times faster than ``random.shuffle``."""
        if self.frozen:
            x[:] = itertools.filterfalse(self._holds_back, list(x))
        if len(x) > 1:
            draw = self.random
            x[:] = sorted(x, key=lambda _: draw())


@contextlib.contextmanager
def frozen(root: trio.lowlevel.Task) -> Iterator[None]:
    """Within the block, ``root`` and the tasks under it do not run. This needs ``deterministic_scheduling``."""
    trees = getattr(scheduler, GENERATOR).frozen
    trees[root] = []
    try:
        yield
    finally:
        scheduler.GLOBAL_RUN_CONTEXT.runner.runq.extend(trees.pop(root))


@contextlib.contextmanager
def fast_sleep() -> Iterator[None]:
    """Within the block, ``trio.sleep`` uses a SimClock timer. Nodes sleep often, and this costs a quarter as much."""
    sleep = trio.sleep

    async def sim_sleep(seconds: float) -> None:
        if not 0 < seconds < math.inf:
            return await sleep(seconds)
        clock, sleeper = sim_clock(), [trio.lowlevel.current_task()]

        def wake() -> None:
            if sleeper:
                trio.lowlevel.reschedule(sleeper.pop())

        def abort(_: object) -> trio.lowlevel.Abort:
            sleeper.clear()
            return trio.lowlevel.Abort.SUCCEEDED

        clock.at(clock.coalesced(clock.current_time() + seconds), wake)
        await trio.lowlevel.wait_task_rescheduled(abort)

    trio.sleep = sim_sleep
    try:
        yield
    finally:
        trio.sleep = sleep


class _Instruments(dict[str, Any]):
    """Stands in for trio's instruments, which its loop searches five times per task step, at the speed of a dict."""

    def __init__(self, instruments: Any) -> None:
        super().__init__(instruments)
        self._instruments, instruments.data = instruments, self

    def __getattr__(self, name: str) -> Any:
        return getattr(self._instruments, name)


class SimClock(trio.abc.Clock):
    """A virtual clock that jumps to the next trio deadline or scheduled action.

    Actions need no task or cancel scope, which makes the simulated network fast. They run between batches of
    tasks, may wake or start tasks, and must not raise. At equal times, actions run in the order they were
    scheduled, before deadlines expire.
    """

    def __init__(self) -> None:
        self._now = 0.0
        self._actions: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._order = itertools.count()
        self._slack_s = self._slack_until_s = 0.0

    @property
    def __class__(self) -> type[Any]:
        # trio asserts that an autojumping clock is a MockClock, which cannot be subclassed.
        return MockClock

    @__class__.setter
    def __class__(self, _: type[Any]) -> None:
        raise TypeError("the class of a SimClock cannot be changed")

    def start_clock(self) -> None:
        """Make trio call ``_autojump`` as soon as every task is blocked."""
        runner: Any = scheduler.GLOBAL_RUN_CONTEXT.runner
        runner.clock_autojump_threshold = 0
        if isinstance(runner.instruments, UserDict):
            runner.instruments = _Instruments(runner.instruments)

    def current_time(self) -> float:
        return self._now

    def deadline_to_sleep_time(self, deadline: float) -> float:
        return 0 if deadline <= self._now else IDLE_SLEEP_S

    def jump(self, seconds: float) -> None:
        """Advance the clock manually. Anything that came due in between runs afterwards."""
        self._now += seconds

    def at(self, due_s: float, action: Callable[..., None], *args: Any) -> None:
        """Run ``action(*args)`` at virtual time ``due_s``, or as soon as possible if that has passed."""
        heapq.heappush(self._actions, (due_s, next(self._order), action, args))

    def coalesce_timers(self, slack_s: float, until_s: float) -> None:
        """Let sleeps and deadlines before ``until_s`` end as late as the next multiple of ``slack_s``."""
        self._slack_s, self._slack_until_s = slack_s, until_s

    def coalesced(self, due_s: float) -> float:
        if not self._now < due_s < self._slack_until_s:
            return due_s
        return min(max(due_s, math.ceil(due_s / self._slack_s) * self._slack_s), self._slack_until_s)

    def _autojump(self) -> None:
        # Most actions wake no task and cost less than a turn of trio's loop, so continue until a task is runnable.
        runner = scheduler.GLOBAL_RUN_CONTEXT.runner
        actions = self._actions
        while not runner.runq:
            deadline_s = self.coalesced(runner.deadlines.next_deadline())
            if actions and actions[0][0] <= deadline_s:
                now_s = self._now = max(self._now, actions[0][0])
                while actions and actions[0][0] <= now_s:
                    _, _, action, args = heapq.heappop(actions)
                    action(*args)
            elif deadline_s < math.inf:
                self._now = max(self._now, deadline_s)
                runner.deadlines.expire(self._now)
            else:
                return


def sim_clock() -> SimClock:
    """Return the current simulation's clock. Raises RuntimeError outside a simulation."""
    clock: Any = scheduler.GLOBAL_RUN_CONTEXT.runner.clock
    if type(clock) is not SimClock:
        raise RuntimeError("netsim needs trio.run(..., clock=SimClock())")
    return clock
