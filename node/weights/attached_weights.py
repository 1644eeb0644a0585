"""``LiveWeights`` for a trainer in another process, which keeps stepping while the node works on its weights."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from torch import Tensor

from gossamer.common.background import in_thread
from gossamer.node.compute import Compute
from gossamer.node.costs import Costs
from gossamer.node.home.config import MeasuredLoss
from gossamer.node.trainer.builtin_learner import BuiltinLearner
from gossamer.node.trainer.program_learner import ProgramLearner
from gossamer.node.weights.live import LiveWeights
from gossamer.training.inner.learner import Learner, SliceReport, Snapshot
from gossamer.training.outer.rebasing import RebaseBlock


class AttachedWeights(LiveWeights):
    prepares_rebases = True

    def __init__(
        self,
        trainer: BuiltinLearner | ProgramLearner,
        compute: Compute,
        costs: Costs,
        measures: Collection[MeasuredLoss],
    ) -> None:
        super().__init__(trainer, compute, costs, measures)
        self._attached = trainer
        self._is_running = False

    async def train(self, steps: int, steps_max: int) -> SliceReport:
        """Wait for the next slice of steps. The trainer goes on without a gap, up to ``steps_max`` steps in all."""
        self._is_running = True
        limit = self.trainer.step + steps_max
        return await in_thread(self._attached.advance, limit)

    async def pause(self) -> None:
        if self._is_running:
            await in_thread(self._attached.pause)
            self._is_running = False

    def copy(self) -> Tensor:
        return self.trainer.lazy_read()()

    def checkpoint(self) -> tuple[int, Snapshot]:
        return self._attached.checkpoint()

    def rebase(
        self, blocks: Iterable[RebaseBlock], *, discards: bool, is_whole: bool, merge: bytes | None = None
    ) -> None:
        self._attached.rebase_blocks(blocks, discards=discards, is_whole=is_whole, merge=merge)

    def prepare_rebase(self, blocks: Iterable[RebaseBlock], merge: bytes) -> None:
        self._attached.prepare_rebase(blocks, merge)

    async def wait_rebased(self, timeout_s: float) -> None:
        if not self._attached.is_up_to_date:
            await in_thread(self._attached.wait_up_to_date, timeout_s)


def live_weights_of(
    trainer: Learner, compute: Compute, costs: Costs, measures: Collection[MeasuredLoss]
) -> LiveWeights:
    if isinstance(trainer, BuiltinLearner | ProgramLearner):
        return AttachedWeights(trainer, compute, costs, measures)
    return LiveWeights(trainer, compute, costs, measures)
