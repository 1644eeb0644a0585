"""Sums partitions and applies updates, and decides what other members' values are checked against."""

from collections.abc import Callable, Sequence
from functools import partial

from gossamer.common.errors import GossamerError
from gossamer.gossip.merge.messages import PartitionResult
from gossamer.gossip.merge.rules.standings import Trust
from gossamer.gossip.messages import BlobRef
from gossamer.node.trainer.handle import TrainerHandle
from gossamer.node.weights.merging.global_state import GlobalState
from gossamer.node.weights.merging.progress import UnmergedProgress
from gossamer.node.weights.merging.retention import ResultRetention
from gossamer.node.weights.merging.values import (
    MergeValues,
    PendingContribution,
    ReferenceWeights,
    SumInputs,
)
from gossamer.p2p.transport import PeerId
from gossamer.training.outer.mixing import WARMING_UP_TOKENS_SHARE
from gossamer.training.spec.models import GptSpec


class PartitionSums:
    """Implements ``gossip.merge.host.SumHost``."""

    def __init__(
        self,
        local: PeerId,
        trainer: TrainerHandle,
        values: MergeValues,
        *,
        global_state: GlobalState,
        progress: UnmergedProgress,
        results: ResultRetention,
        is_far_ahead: Callable[[PeerId], bool],
    ) -> None:
        self._local = local
        self._trainer = trainer
        self._values = values
        self._global = global_state
        self._progress = progress
        self._results = results
        self._is_far_ahead = is_far_ahead

    async def sum_partition(
        self,
        parent: bytes,
        partition: int,
        inputs: Sequence[tuple[PeerId, BlobRef, int]],
        trust: Sequence[Trust] = (),
    ) -> PartitionResult:
        state = self._global.base_of(parent)
        own = self._reference_weights(parent, partition)
        warming_up = self._is_warming_up()
        # Any tensor of a user's model may be near zero here and not elsewhere, such as a gate or a single bias.
        is_no_reference = self._may_lag_anyone() or self._trainer.spec.is_custom or self._grows_quickly()
        far_ahead = frozenset(
            peer for peer, _, _ in inputs if is_no_reference or (warming_up and self._is_far_ahead(peer))
        )
        self._results.track_attempt(parent, (ref for _, ref, _ in inputs))
        result = await self._values.sum(
            state, SumInputs(partition, inputs, own, self._local, warming_up, far_ahead, trust)
        )
        self._results.track_attempt(parent, (result.blob, result.update))
        return result

    async def apply_update(self, parent: bytes, partition: int, update: BlobRef) -> BlobRef:
        state = self._global.base_of(parent)
        if state is None:
            raise GossamerError("this round averages weights, so it has no update to apply")
        own, warming_up = self._result_reference(parent, partition)
        apply = partial(self._values.apply, state, partition, update, own, warming_up=warming_up)
        result = await self._results.write_ahead(update, apply)
        self._results.track_attempt(parent, (result, update))
        return result

    async def check_result(self, parent: bytes, partition: int, ref: BlobRef) -> None:
        """Raise ResultRefused unless this stored result is finite and of a plausible scale."""
        is_new = self._trainer.spec.is_custom or (self._trainer.is_released and not self._trainer.has_weights)
        if is_new and self._global.state is None and parent not in self._progress.pending:
            return  # This node knows nothing about the scale of the model yet. Adoption checks finiteness.
        own, warming_up = self._result_reference(parent, partition)
        await self._values.check(partition, ref, own, warming_up=warming_up)

    async def may_be_refused(
        self, pending: PendingContribution, moved: Sequence[int], *, is_suspected: bool
    ) -> bool:
        """Return whether owners may be leaving out ``pending`` for its values, and not just because it is late.

        In a robust run they refuse only implausible weights, which this node can check itself.
        Otherwise they also refuse unusual directions, so only a long series of misses tells.
        """
        if not self._values.shape.rules.robust or self._global.state is None:
            return is_suspected
        return await self._values.is_implausible(
            pending, self._global.state, moved, warming_up=self._is_warming_up()
        )

    def _reference_weights(self, parent: bytes, partition: int) -> ReferenceWeights:
        """Return a reader of this node's weights in ``partition``, against which other members' values are checked."""
        # These are only a reference, so the read need not wait for the current slice of inner steps.
        return partial(
            self._values.reference, self._progress.pending.get(parent), self._global.state, partition
        )

    def _result_reference(self, parent: bytes, partition: int) -> tuple[ReferenceWeights, bool]:
        """Return what a result is checked against, and whether it may be as large as any trained weights.

        A record can be binding, so members must not disagree about it. Robust runs leave finer doubts to objections.
        """
        if self._values.rules.robust and self._global.state is not None and parent == self._global.head:
            return partial(self._values.measure_global, self._global.state, partition), True
        return self._reference_weights(parent, partition), self._is_warming_up()

    def _is_warming_up(self) -> bool:
        """Return whether this node is too little trained to check others' weights against its own."""
        early = self._trainer.step < WARMING_UP_TOKENS_SHARE * self._trainer.spec.train.steps
        is_new = self._progress.settled == 0 and self._global.head == self._global.genesis
        return (early and (is_new or self._has_only_early_merges())) or self._may_lag_anyone()

    def _has_only_early_merges(self) -> bool:
        """Return whether frequent merges have begun too recently for the global weights to be a reference."""
        rules = self._values.rules
        point = self._global.record.point if self._global.record else 0
        return rules.adaptive and point < WARMING_UP_TOKENS_SHARE * rules.points

    def _grows_quickly(self) -> bool:
        """Return whether random weights are in their warm-up, when a few more steps multiply a tensor's variance.

        Only a robust run can rely on its comparison of the updates instead.
        """
        spec = self._values.rules.spec
        if not self._values.rules.robust:
            return False
        is_new_model = spec.is_from_scratch or isinstance(spec.model, GptSpec)
        return is_new_model and self._trainer.step < spec.optimizer.warmup_steps

    def _may_lag_anyone(self) -> bool:
        """Return whether any member's weights may be far ahead of this node's, whatever their step counts say.

        That is so if it has skipped most of its steps, and after a rollback, which does not turn the counts back.
        """
        head = self._global.record
        if head is not None and head.review and head.review.rollback_height == head.height:
            return True
        return 2 * self._trainer.idle_steps > self._trainer.step
