"""Access to a node's live weights, which may be written only on the training worker, between two inner steps.

This class calls a learner in the same process, as the simulator does. A real node uses its subclass in
``node.weights.attached_weights``.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import TypeVar

from torch import Tensor

from gossamer.node.compute import Compute
from gossamer.node.costs import Costs
from gossamer.node.home.config import MeasuredLoss
from gossamer.training.inner.learner import Learner, SliceReport, Snapshot
from gossamer.training.outer.rebasing import RebaseBlock

T = TypeVar("T")

PIECE_STEPS = 1 / 3
"""The simulator's cost of one piece of the held-out sample, in inner steps: it has no backward pass."""


class LiveWeights:
    """The model that this node trains. ``measures`` selects the models whose held-out loss is computed."""

    prepares_rebases = False
    """Whether ``prepare_rebase`` does anything."""

    def __init__(
        self, trainer: Learner, compute: Compute, costs: Costs, measures: Collection[MeasuredLoss] = ()
    ) -> None:
        self.trainer = trainer
        self.costs = costs
        self.measures = measures
        self._compute = compute

    async def train(self, steps: int, steps_max: int) -> SliceReport:
        """Take about ``steps`` inner steps. A trainer in another process may go on, up to ``steps_max`` in all."""
        take = partial(self.trainer.run_slice, steps)
        return await self._compute.run(take, worker="train", cost_s=steps * self.costs.step_s)

    async def pause(self) -> None:
        """Return once no step is taken before the next call to ``train``."""

    def copy(self) -> Tensor:
        """Return the weights. Call this and the next two methods on the training worker."""
        return self.trainer.read()

    def checkpoint(self) -> tuple[int, Snapshot]:
        """Return the current step and a checkpoint of it."""
        return self.trainer.step, self.trainer.snapshot()

    def rebase(
        self, blocks: Iterable[RebaseBlock], *, discards: bool, is_whole: bool, merge: bytes | None = None
    ) -> None:
        """Rebase ``blocks``. With ``discards``, none has an origin. With ``is_whole``, they cover the model.

        ``merge`` states that they are the blocks of any call to ``prepare_rebase`` with the same value.
        """
        for block in blocks:
            self.trainer.rebase(*block)

    def prepare_rebase(self, blocks: Iterable[RebaseBlock], merge: bytes) -> None:
        """Do the part of a rebase of the whole model that leaves the weights unchanged. Any thread may call this."""

    async def wait_rebased(self, timeout_s: float) -> None:
        """Wait at most ``timeout_s`` until a trainer in another process has applied the last rebase."""

    async def between_steps(self, work: Callable[[], T]) -> T:
        return await self._compute.run(work, worker="train", cost_s=self.costs.copy_s)

    async def in_background(self, work: Callable[[], T], *, cost_s: float | None = None) -> T:
        """Run ``work`` concurrently with training. Weights that it reads may be from the middle of a step."""
        cost_s = self.costs.copy_s if cost_s is None else cost_s
        return await self._compute.run(work, worker="side", cost_s=cost_s)

    async def evaluate_piece(self, piece: Callable[[Tensor | None], Tensor], values: Tensor | None) -> Tensor:
        """Evaluate one piece of the held-out sample on ``values`` or the live weights."""
        cost_s = PIECE_STEPS * self.costs.step_s
        return await self._compute.run(partial(piece, values), worker="train", cost_s=cost_s)

    async def held_out_loss(self, values: Tensor | None = None, *, bytes_max: int | None = None) -> float:
        """Return the held-out loss of ``values`` or the live weights, on all the data or about ``bytes_max`` of it."""
        evaluate = partial(self.trainer.evaluate, values, bytes_max=bytes_max)
        return await self._compute.run(evaluate, worker="train", cost_s=self.costs.evaluate_s)
