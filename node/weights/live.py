"""Access to a node's live weights, which may be written only on the training worker, between two inner steps."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import TypeVar

import trio
from torch import Tensor

from gossamer.node.compute import Compute, Worker
from gossamer.node.costs import Costs
from gossamer.node.home.config import MeasuredLoss
from gossamer.training.devices.capabilities import is_thread_safe
from gossamer.training.inner.learner import Learner, SliceReport, Snapshot
from gossamer.training.outer.rebasing import RebaseBlock

T = TypeVar("T")

PAUSE_S, PAUSE_SHARE = 0.04, 0.04
"""Work between two steps may take this many seconds or, so that slow members keep up, this share of a step."""
SLICE_S_MAX = 2.0
"""Limit on how long a slice of inner steps is extended because the event loop is busy."""


class LiveWeights:
    """The model that this node trains. ``measures`` selects the models whose held-out loss is computed."""

    rebases_at_once = False
    """True if training goes on during a rebase, so that there is no need to divide it into turns."""

    def __init__(
        self, trainer: Learner, compute: Compute, costs: Costs, measures: Collection[MeasuredLoss] = ()
    ) -> None:
        self.trainer = trainer
        self.costs = costs
        self.measures = measures
        self._compute = compute

    async def train(self, steps: int, steps_max: int) -> SliceReport:
        """Take a slice of ``steps`` inner steps, or fewer if other work is waiting for the weights.

        While the event loop is too busy to start the next slice, this one is extended up to ``steps_max``.
        """
        take = partial(self._take_slice, steps, steps_max)
        return await self._compute.run(take, worker="train", cost_s=steps * self.costs.step_s)

    def _take_slice(self, steps: int, steps_max: int) -> SliceReport:
        report, compute = self.trainer.run_slice(steps), self._compute
        while report.steps < steps_max and compute.is_loop_busy():
            if compute.has_waiters("train") or compute.busy_s("train") > SLICE_S_MAX:
                break
            report = report.followed_by(self.trainer.run_slice(1))
        return report

    async def pause(self) -> None:
        """Return once no step is taken before the next call to ``train``."""

    def copy(self) -> Tensor:
        """Return the weights. Call this and the next two methods on the training worker."""
        return self.trainer.read()

    def checkpoint(self) -> tuple[int, Snapshot]:
        """Return the current step and a checkpoint of it."""
        return self.trainer.step, self.trainer.snapshot()

    def rebase(self, blocks: Iterable[RebaseBlock], *, discards: bool, is_whole: bool) -> None:
        """Rebase ``blocks``. With ``discards``, none has an origin. With ``is_whole``, they cover the model."""
        for block in blocks:
            self.trainer.rebase(*block)

    async def between_steps(self, work: Callable[[], T]) -> T:
        return await self._compute.run(work, worker="train", cost_s=self.costs.copy_s)

    async def in_turns(self, works: Iterable[Callable[[], None]]) -> None:
        """Run ``works``, which take about equally long, a few after each step, so that training pauses only briefly."""
        pending, pause_s = deque(works), PAUSE_S
        while pending:
            asked_s = trio.current_time()
            await self.between_steps(partial(self._run_within_budget, pending, pause_s))
            pause_s = max(pause_s, PAUSE_SHARE * (trio.current_time() - asked_s))

    def _run_within_budget(self, pending: deque[Callable[[], None]], pause_s: float) -> None:
        for done in range(1, len(pending) + 1):
            pending.popleft()()
            if self._compute.busy_s("train") * (done + 1) / done > pause_s:
                return

    async def in_background(self, work: Callable[[], T], *, cost_s: float | None = None) -> T:
        """Run ``work`` concurrently with training. Weights that it reads may be from the middle of a step."""
        cost_s = self.costs.copy_s if cost_s is None else cost_s
        worker: Worker = "side" if is_thread_safe(self.trainer.device) else "train"
        return await self._compute.run(work, worker=worker, cost_s=cost_s)

    async def held_out_loss(self, values: Tensor | None = None, *, bytes_max: int | None = None) -> float:
        """Return the held-out loss of ``values`` or the live weights, on all the data or about ``bytes_max`` of it."""
        evaluate = partial(self.trainer.evaluate, values, bytes_max=bytes_max)
        return await self._compute.run(evaluate, worker="train", cost_s=self.costs.evaluate_s)
