"""The live weights: a node's trainer, and the two lanes in which it may be touched.

Owns no weights: the trainer does. Between two inner steps alone they may be written; whatever else takes time is done
beside training.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import TypeVar

import trio
from torch import Tensor

from gossamer.node.compute import Compute, Lane
from gossamer.node.costs import Costs
from gossamer.node.home.config import Measured
from gossamer.training.inner.learner import Learner, SliceReport

T = TypeVar("T")

PAUSE_S, PAUSE_SHARE = 0.04, 0.04
"""What may be done between two steps: for so long, or for so much of a step where that is more. A slow member would
never be done before the next merge otherwise."""
SLICE_S_MAX = 2.0
"""For so long at most a slice of inner steps goes on because the event loop is busy."""


class LiveWeights:
    """The model that this node trains. ``measures``: of which models a held-out loss is worked out."""

    def __init__(
        self, trainer: Learner, compute: Compute, costs: Costs, measures: Collection[Measured] = ()
    ) -> None:
        self.trainer = trainer
        self.costs = costs
        self.measures = measures
        self._compute = compute

    async def train(self, steps: int, steps_max: int) -> SliceReport:
        """Take a slice of ``steps`` inner steps; fewer where other work waits for the weights.

        The event loop begins the next slice. While it is busy, with the shards of a merge perhaps, training would stand
        still until it comes to that, so the slice goes on, up to ``steps_max``.
        """
        take = partial(self._take_slice, steps, steps_max)
        return await self._compute.run(take, lane="train", cost_s=steps * self.costs.step_s)

    def _take_slice(self, steps: int, steps_max: int) -> SliceReport:
        report, compute = self.trainer.run_slice(steps), self._compute
        while report.steps < steps_max and compute.is_loop_busy():
            if compute.is_wanted("train") or compute.busy_s("train") > SLICE_S_MAX:
                break
            report = _together(report, self.trainer.run_slice(1))
        return report

    async def between_steps(self, work: Callable[[], T]) -> T:
        """Do ``work`` once the slice of inner steps that runs is over."""
        return await self._compute.run(work, lane="train", cost_s=self.costs.copy_s)

    async def in_turns(self, works: Iterable[Callable[[], None]]) -> None:
        """Do ``works``, which take about equally long, a few after each step: training never stands still for long."""
        left, pause_s = deque(works), PAUSE_S
        while left:
            asked_s = trio.current_time()
            await self.between_steps(partial(self._turn, left, pause_s))
            pause_s = max(pause_s, PAUSE_SHARE * (trio.current_time() - asked_s))

    def _turn(self, left: deque[Callable[[], None]], pause_s: float) -> None:
        for done in range(1, len(left) + 1):
            left.popleft()()
            if self._compute.busy_s("train") * (done + 1) / done > pause_s:
                return

    async def beside(self, work: Callable[[], T], *, cost_s: float | None = None) -> T:
        """Do ``work`` while training goes on. Weights that it reads may be of the middle of a step."""
        cost_s = self.costs.copy_s if cost_s is None else cost_s
        # Two threads that use an Apple GPU at once may end the process (issue 197805 of PyTorch).
        lane: Lane = "train" if self.trainer.device.type == "mps" else "side"
        return await self._compute.run(work, lane=lane, cost_s=cost_s)

    async def held_out_loss(self, values: Tensor | None = None, *, bytes_max: int | None = None) -> float:
        """Of ``values``, or of the live weights, on all that is held out or about ``bytes_max`` of it."""
        evaluate = partial(self.trainer.evaluate, values, bytes_max=bytes_max)
        return await self._compute.run(evaluate, lane="train", cost_s=self.costs.evaluate_s)


def _together(one: SliceReport, other: SliceReport) -> SliceReport:
    tokens = one.tokens + other.tokens
    loss_sum = one.loss * one.tokens + other.loss * other.tokens
    return SliceReport(one.steps + other.steps, tokens, loss_sum / max(1, tokens))
