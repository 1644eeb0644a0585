"""Advances a program's learning-rate schedulers to the swarm's step.

How often a scheduler steps is up to the program: once per optimizer step, per epoch, or per process under accelerate.
That is observed while it trains, and stored for the next start and for newcomers.
"""

import inspect
import math
import warnings
from collections.abc import Sequence
from typing import Any

from torch.optim.lr_scheduler import CosineAnnealingLR, ReduceLROnPlateau

from gossamer.common.errors import GossamerError
from gossamer.loop.errors import log
from gossamer.node.runs.program_state import ProgramPosition, SchedulerPosition

PER_STEP_TOLERANCE = 0.1
"""A scheduler also steps when a gradient scaler skips the optimizer, so the two counts may differ a little."""
SILENT_STEPS = 3
COUNT_FROM_SWARM = "count from the swarm's step, as in: for step in range(swarm.step, steps)"


class Schedulers:
    """``processes`` is the number of ranks, and ``length`` the program's steps in all, or 0."""

    def __init__(self, schedulers: Sequence[Any], *, processes: int, length: int = 0) -> None:
        self._each = [_Scheduler(scheduler, processes) for scheduler in schedulers]
        self.length = length

    def advance(self, step: int, stored: ProgramPosition) -> None:
        matches = len(stored.schedulers) == len(self._each)
        scale = stored.steps / self.length if stored.steps and self.length else 1.0
        for index, scheduler in enumerate(self._each):
            scheduler.advance(step, stored.schedulers[index] if matches else None, stored.step, scale)

    def observe(self, step: int) -> None:
        """Note the schedulers' steps, when ``step`` optimizer steps are complete."""
        for scheduler in self._each:
            scheduler.observe(step)

    def check_next_step(self) -> None:
        """Raise GossamerError if a scheduler that was advanced cannot take another step."""
        for scheduler in self._each:
            scheduler.check_next_step()

    def position(self, step: int) -> ProgramPosition:
        return ProgramPosition(step, self.length, [scheduler.position() for scheduler in self._each])


class _Scheduler:
    def __init__(self, scheduler: Any, processes: int) -> None:
        self._inner = getattr(scheduler, "scheduler", scheduler)  # accelerate's wrapper would skip our steps.
        is_repeated = getattr(scheduler, "step_with_optimizer", False) and not scheduler.split_batches
        self._repeats = processes if is_repeated else 1
        self._counter = getattr(self._inner, "_schedulers", [self._inner])[0]
        self._counter = self._inner if hasattr(self._inner, "last_epoch") else self._counter
        self._name = type(self._inner).__name__
        self._epoch = self._since = 0
        self._guessed_at: int | None = None
        self._may_overrun = False

    @property
    def _last_epoch(self) -> int:
        return int(getattr(self._counter, "last_epoch", 0))

    def advance(self, step: int, stored: SchedulerPosition | None, stored_step: int, scale: float) -> None:
        if isinstance(self._inner, ReduceLROnPlateau):
            groups = self._inner.optimizer.param_groups
            for group, rate in zip(groups, stored.rates if stored else (), strict=False):
                group["lr"] = min(group["lr"], rate)
            self._inner._last_lr = [group["lr"] for group in groups]
            return
        if _needs_argument(getattr(self._inner, "step", None)):
            return self._tell_position(step)
        found = None if stored is None else _position_at(step, stored, stored_step, scale)
        count, self._since = found or (step, step)
        target = min(round(count * self._repeats), getattr(self._inner, "total_steps", math.inf))
        steps = range(self._last_epoch, int(target))
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # It warns that the optimizer has not stepped.
            for _ in steps:
                self._inner.step()
        self._epoch, self._may_overrun = self._last_epoch, bool(steps)
        self._guessed_at = step if steps and found is None and hasattr(self._counter, "last_epoch") else None

    def _tell_position(self, step: int) -> None:
        """Schedulers like timm's keep no count. Their loop passes them the update or the epoch."""
        if not step:
            return
        if hasattr(self._inner, "step_update") and not getattr(self._inner, "t_in_epochs", False):
            self._inner.step_update(step)
        else:
            log.warning(
                "the scheduler %s was not advanced, because its step() needs an argument. Call it before your loop,"
                " as in: scheduler.step(swarm.step // steps_per_epoch)",
                self._name,
            )

    def observe(self, step: int) -> None:
        if self._last_epoch != self._epoch:
            self._epoch, self._since, self._guessed_at = self._last_epoch, step, None
        elif self._guessed_at is not None and step == self._guessed_at + SILENT_STEPS:
            log.warning(
                "the scheduler %s was advanced once for each of the run's steps, but does not step that often, so the"
                " learning rate may be wrong. Restore it from your own checkpoint, and do not pass it to Swarm",
                self._name,
            )

    def check_next_step(self) -> None:
        inner = self._inner
        if self._may_overrun and self._epoch >= getattr(inner, "total_steps", math.inf):
            raise GossamerError(
                f"the loop has run past the end of its scheduler {self._name}",
                why="the scheduler continued at the swarm's step, but the loop seems to count from 0",
                fix=COUNT_FROM_SWARM,
            )
        if self._may_overrun and isinstance(inner, CosineAnnealingLR) and self._epoch == inner.T_max:
            self._may_overrun = False
            log.warning(
                "the learning rate will now rise again. If the loop should have ended, %s", COUNT_FROM_SWARM
            )

    def position(self) -> SchedulerPosition | None:
        if isinstance(self._inner, ReduceLROnPlateau):
            return SchedulerPosition(
                0, 0, [float(group["lr"]) for group in self._inner.optimizer.param_groups]
            )
        is_known = hasattr(self._counter, "last_epoch") and self._guessed_at is None
        return SchedulerPosition(max(0, self._epoch) / self._repeats, self._since) if is_known else None


def _needs_argument(method: Any) -> bool:
    try:
        inspect.signature(method).bind()
    except TypeError:
        return True
    return False


def _position_at(
    step: int, stored: SchedulerPosition, stored_step: int, scale: float
) -> tuple[float, int] | None:
    """Return a scheduler's count at ``step`` and the step at which it got there, or None if ``stored`` does not say.

    ``scale`` converts this program's steps to those of the program that stored it.
    """
    if not stored.count or not stored.since:
        return (0, 0) if stored_step >= SILENT_STEPS else None
    period = max(stored.since / stored.count, 1 - PER_STEP_TOLERANCE)
    has_stopped = stored_step - stored.since > max(2 * period, SILENT_STEPS)
    if period <= 1 + PER_STEP_TOLERANCE and not has_stopped:
        return (max(stored.count, step) if (step, scale) == (stored_step, 1) else step), step
    periods = math.floor((step * scale - stored.since) / period)
    if has_stopped or step * scale == stored_step:
        periods = min(periods, 0)
    count = min(stored.count + periods, step)
    return max(0, count), max(0, round((stored.since + periods * period) / scale))
