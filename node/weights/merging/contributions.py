"""Encodes this node's contributions to merges, and pins their inputs until the round is decided."""

from collections.abc import Sequence
from functools import partial

import torch

from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.merge.messages import Contribution, MergeRecord
from gossamer.gossip.merge.rules.blob_sizes import Precision
from gossamer.gossip.messages import BlobRef
from gossamer.node.trainer.handle import TrainerHandle
from gossamer.node.weights.merging.global_state import GlobalState
from gossamer.node.weights.merging.live_weights import LiveWeights
from gossamer.node.weights.merging.retention import ResultRetention
from gossamer.node.weights.merging.values import MergeValues
from gossamer.p2p.transport import PeerId
from gossamer.training.inner.learner import WeightsUnavailable

SET_ASIDE = "set-aside"


class Contributions:
    """Implements ``gossip.merge.host.ContributionHost``."""

    def __init__(
        self,
        local: PeerId,
        trainer: TrainerHandle,
        values: MergeValues,
        *,
        global_state: GlobalState,
        live: LiveWeights,
        store: BlobStore,
        results: ResultRetention,
    ) -> None:
        self._local = local
        self._trainer = trainer
        self._values = values
        self._global = global_state
        self._live = live
        self._progress = live.progress
        self._store = store
        self._results = results
        self._rounds: set[bytes] = set()
        """The parents of the rounds whose inputs are pinned."""
        self._final: bytes | None = None

    def expect_final(self, parent: bytes) -> None:
        self._final = parent

    async def contribute(
        self, parent: bytes, moved: Sequence[int], precision: Precision
    ) -> Contribution | None:
        """Return this node's contribution to the round after ``parent``. All attempts get the same one.

        Returns None until ``parent`` is adopted, because the live weights are not based on it before that.
        """
        if parent != self._global.head and not (
            self._global.recovery_failed and not self._values.shape.uses_updates(first=False)
        ):
            return None
        if self._global.lacks_initial_weights:
            return None
        state = self._global.state
        self._progress.offer_prepared(parent, is_final=parent == self._final)
        if parent not in self._progress.pending:
            await self._trainer.between_steps(
                partial(self._begin, parent, precision, self._progress.based_on)
            )
        if (pending := self._progress.pending.get(parent)) is None:
            return None
        self._rounds.add(parent)
        try:
            inputs = await self._values.offer(state, pending, moved, owner=_inputs_owner(parent))
        except WeightsUnavailable:
            if not pending.sent and self._progress.pending.get(parent) is pending:
                self._progress.withdraw(parent)
            raise
        if self._progress.pending.get(parent) is not pending:
            # The round was decided in the meantime, so nothing else would release the inputs.
            await self._results.release(_inputs_owner(parent))
            return None
        self._progress.sent(parent)
        weight = pending.weight_in(moved, self._values.shape.shards)
        return Contribution(peer=self._local, weight=weight, moved=list(moved), inputs=inputs)

    def _begin(self, parent: bytes, precision: Precision, based_on: bytes) -> None:
        """Open the contribution on the training worker, so that a later checkpoint has it in its account."""
        if based_on == self._progress.based_on:  # Otherwise the round was decided in the meantime.
            snapshot = self.snapshot()
            is_final = snapshot is not None and self._has_taken_last_step()
            self._progress.offer(parent, self._progress.contribution(snapshot, precision, is_final=is_final))

    def snapshot(self) -> torch.Tensor | None:
        """Copy the live weights if a contribution needs one. Call this on the training worker."""
        # A mix in progress would apply on top of the merge, which averages the same weights.
        self._live.cancel_mixes()
        needed = self._values.needs_snapshot(self._global.state, is_final=self._has_taken_last_step())
        return self._trainer.copy() if needed else None

    def _has_taken_last_step(self) -> bool:
        return self._trainer.step >= self._trainer.spec.train.steps

    async def set_aside(self) -> list[BlobRef] | None:
        """Encode the progress since the last contribution, in all shards, for later merges."""
        async with self._live.lock:
            progress = self._progress
            is_ready = (
                progress.based_on == self._global.head
                and progress.has_unmerged_steps
                and not progress.has_offer
            )
            if self._global.state is None or not is_ready:
                return None
            pending = progress.contribution()
            await self._results.release(SET_ASIDE)
            inputs = await self._values.offer(
                self._global.state, pending, range(self._values.shape.partitions), SET_ASIDE
            )
            progress.set_aside(pending, inputs)
            return inputs

    @property
    def inputs_set_aside(self) -> list[BlobRef] | None:
        return self._progress.inputs_set_aside

    async def drop_set_aside(self) -> None:
        if self.inputs_set_aside is not None:
            self._progress.drop_set_aside()
            await self._results.release(SET_ASIDE)

    async def release_inputs(self, record: MergeRecord) -> None:
        """Release the inputs of the decided round, and those offered to rounds on an abandoned branch."""
        owner = _inputs_owner(record.parent)
        for contributor in record.contributors:
            for ref in contributor.inputs:
                self._store.pin(ref, owner)
        parents = {record.parent, *self._rounds}
        self._rounds.clear()
        self._progress.rounds_ended()  # Clear first: a running ``contribute`` then releases its own inputs.
        for parent in parents:
            await self._results.release(_inputs_owner(parent))


def _inputs_owner(parent: bytes) -> str:
    return f"merge-inputs/{parent.hex()}"
