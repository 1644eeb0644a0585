"""The state of ``gossamer pause``, which ends the trainer's process while the node remains a member. No I/O.

The user's commands set ``is_wanted``. The driver (``node.weights.drivers``) then stops training, writes a checkpoint
and takes over the live weights, and the supervisor (``node.weights.supervisor``) later starts a new trainer.
"""

from __future__ import annotations

from collections.abc import Callable

import trio

from gossamer.common.errors import GossamerError
from gossamer.gossip.notifier import ChangeNotifier
from gossamer.node.status import PauseStage, PauseStatus
from gossamer.training.spec.run_spec import RunSpec

CLOCK_POLL_S = 5.0
"""A pause ends by the wall clock, because the event loop's clock stands still while the machine sleeps."""


def check_pausable(spec: RunSpec) -> None:
    """Raise GossamerError unless the run is trained by a process that the node can end and start again."""
    if spec.is_custom:
        raise GossamerError(
            "this run cannot be paused by its node",
            why="your own program trains it, and only that program can free its memory",
            fix="end the program, and start it again later: it continues from the swarm's weights",
        )
    if spec.one_byte:
        raise GossamerError(
            "a run in one-byte mode cannot be paused",
            why="the node itself holds the model, and needs it to apply the other members' probes",
            fix="stop the node, which loses nothing: gossamer stop    later: gossamer run",
        )


class Pause:
    """``changed`` is notified of every change."""

    def __init__(self, wall_time_s: Callable[[], float], changed: ChangeNotifier) -> None:
        self._wall_time_s = wall_time_s
        self._changed = changed
        self._until_s: float | None = None
        self._failure = ""
        self.is_wanted = False
        self.is_active = False
        """True from the last step before a pause until a new trainer is ready. Heartbeats announce it."""
        self.has_freed_device = False

    def request(self, seconds: float | None) -> None:
        """Pause for ``seconds`` from now, or until ``cancel``. This replaces an earlier request."""
        self._until_s = None if seconds is None else self._wall_time_s() + seconds
        self.is_wanted, self._failure = True, ""
        self._changed.notify()

    def cancel(self) -> None:
        self.is_wanted, self._until_s, self._failure = False, None, ""
        self._changed.notify()

    def failed_to_resume(self, error: GossamerError) -> None:
        """Stay paused. The device is probably still in use, which is no reason to leave the swarm."""
        self.request(None)
        self._failure = f"{error.what} ({error.why})" if error.why else error.what

    async def wait_wanted(self) -> None:
        while not self.is_wanted:
            await self._changed.wait()

    async def wait_over(self) -> None:
        while self.is_wanted:
            if (left_s := self._left_s()) == 0:
                self.cancel()
                return
            with trio.move_on_after(min(left_s or CLOCK_POLL_S, CLOCK_POLL_S)):
                await self._changed.wait()

    def _left_s(self) -> float | None:
        return None if self._until_s is None else max(0.0, self._until_s - self._wall_time_s())

    @property
    def problem(self) -> str:
        return self._failure and f"training could not resume: {self._failure}. To try again: gossamer resume"

    def status(self) -> PauseStatus | None:
        if self.is_wanted:
            stage: PauseStage = "paused" if self.has_freed_device else "pausing"
            return PauseStatus(stage=stage, resumes_in_s=self._left_s(), failure=self._failure)
        return PauseStatus(stage="resuming") if self.is_active else None
