"""Keeps the unmerged steps of a checkpoint that is older than the last merge.

They are the checkpoint's weights minus the merge that it is based on, and minus the contribution that was pending, if
the swarm has merged that since. The store still has that merge, and the contribution is saved with the checkpoint.
Each shard is decided separately, because the merges since may have covered only some.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from torch import Tensor

from gossamer.gossip.disk import Disk
from gossamer.gossip.merge.messages import CommittedRecord, MergeRecord
from gossamer.gossip.merge.rules.blob_sizes import Precision
from gossamer.gossip.merge.rules.record import record_hash
from gossamer.gossip.stored_file import SEALED_CBOR, StoredFile
from gossamer.node.trainer.handle import TrainerHandle
from gossamer.node.weights.merging.adoption import AdoptionPlan, continues, merged_tokens
from gossamer.node.weights.merging.progress import UnmergedProgress
from gossamer.node.weights.merging.saved_contributions import SavedContributions, SentContribution
from gossamer.node.weights.merging.values import Included, MergeValues, PendingContribution
from gossamer.training.codecs.streaming import EncodedValues
from gossamer.training.inner.learner import WeightsUnavailable
from gossamer.training.outer.state import ModelOuterState

OwnMerge = tuple[list[int], int]
"""The partitions and the weight of a contribution that was merged."""

_ORIGIN = StoredFile("merges/origin", MergeRecord, SEALED_CBOR)


@dataclass(frozen=True, slots=True)
class Origin:
    """The merge that the live weights are based on."""

    record: MergeRecord
    state: ModelOuterState
    find: Callable[[bytes], CommittedRecord | None]
    """Looks up the later records by hash."""


class Resumption:
    def __init__(
        self, trainer: TrainerHandle, values: MergeValues, progress: UnmergedProgress, local: str
    ) -> None:
        self._trainer = trainer
        self._progress = progress
        self._values = values
        self._local = local
        self.origin: Origin | None = None
        """The merge of the resumed checkpoint, until the first rebase."""
        self.saved_origin: MergeRecord | None = None
        """The record of that merge, if an earlier process saved it when the chain dropped it."""
        self._inherited: list[SentContribution] = []
        self._resumed: tuple[Tensor, int] | None = None
        """The checkpoint's weights and tokens. A contribution that followed it has all of its steps."""
        self._saved = SavedContributions(values.size.scale, partial(trainer.in_background, cost_s=0.0))
        self._captured: list[SentContribution] = []

    def capture(self, parent: bytes) -> None:
        """Note the contribution to the round after ``parent``, for a checkpoint. Call this on the training worker."""
        self._captured = []
        pending = self._progress.if_live(self._progress.pending.get(parent))
        if pending is None or not self._values.recipe.combines_branches:
            return
        sent = dict(pending.sent)
        tokens = min(each.stop for each in pending.tokens)
        forms = [offer.moved for offer, _ in self._progress.live_offers(parent)]
        for moved in forms or [range(len(self._values.partitions))]:
            if all(partition in sent for partition in moved):
                inputs = [sent[partition].data for partition in moved]
                weight = self._progress.weight_of(pending, moved)
                self._captured.append(SentContribution(list(moved), weight, tokens, inputs))

    async def save(self, disk: Disk, parent: bytes) -> None:
        captured = self._captured
        self._captured = []
        # Checkpoints report a full disk, and the next one tries again.
        with contextlib.suppress(OSError):
            for contribution in captured:
                await self._saved.save(disk, parent, contribution)

    async def save_origin(self, disk: Disk, record: MergeRecord) -> None:
        await _ORIGIN.write(disk, record)

    async def restore(self, disk: Disk, based_on: bytes) -> None:
        """Call this once the trainer has resumed a checkpoint that is ``based_on`` that merge."""
        trainer = self._trainer
        if not (self._values.recipe.combines_branches and trainer.tokens and trainer.has_weights):
            return
        origin = await _ORIGIN.load(disk)
        if origin is not None and record_hash(origin) == based_on:
            self.saved_origin = origin
        self._inherited = await self._saved.load(disk, based_on, trainer.tokens)
        await self._copy_resumed_weights()

    async def trainer_replaced(self, record: MergeRecord, state: ModelOuterState) -> None:
        """Call this if a new trainer's checkpoint is based on ``record``, but older than the pending contribution."""
        self.origin = Origin(record, state, lambda _: None)
        await self._copy_resumed_weights()

    async def _copy_resumed_weights(self) -> None:
        trainer = self._trainer
        self._resumed = None
        if trainer.size.copies_resumed_weights and not trainer.spec.is_custom:
            with contextlib.suppress(WeightsUnavailable):  # The trainer has died, and is being replaced.
                self._resumed = await trainer.between_steps(trainer.copy), trainer.tokens

    def plan(self, record: MergeRecord, state: ModelOuterState) -> AdoptionPlan | None:
        """Plan the move to ``state``, the results of ``record``, and count an earlier process's steps as merged.

        Returns None if the unmerged steps are unknown in all shards.
        """
        origin = self.origin
        if origin is None or record_hash(origin.record) != self._progress.based_on:
            return None
        if not continues(origin.record, record, self._values.shape.rules):
            return None
        if (own := self._own_merges(origin, record)) is None:
            return None
        return self._plan_from(origin.state, own, record, state)

    def plan_first(
        self, initial: ModelOuterState, record: MergeRecord, state: ModelOuterState
    ) -> AdoptionPlan | None:
        """Like ``plan``, for the run's first merge and a checkpoint that is based on the ``initial`` weights."""
        return self._plan_from(initial, self._own_merges_in(record), record, state) if record.work else None

    def _plan_from(
        self, before: ModelOuterState, own: Sequence[OwnMerge], record: MergeRecord, state: ModelOuterState
    ) -> AdoptionPlan | None:
        merged = {partition for moved, _ in own for partition in moved}
        sent = self._settle_inherited(own)
        unknown = merged.difference(sent)
        weights, spent = None, set[int]()
        if self._resumed is not None:
            weights, tokens = self._resumed
            self._progress.merged_before_restart(unknown, tokens)
            unknown, spent = set(), unknown
        if len(unknown) == len(record.results):
            return None
        pending = PendingContribution(weights, (), is_final=False, precision=Precision.USUAL, sent=sent)
        base = self._values.included_part(Included(pending, sorted(merged)), record, before)
        return AdoptionPlan(state, range(len(record.results)), base, unknown=unknown, spent=spent)

    def _settle_inherited(self, own: Sequence[OwnMerge]) -> dict[int, EncodedValues]:
        """Return the saved contribution in the partitions where it is the only one merged, and count it there."""
        saved = next((each for each in self._inherited if (each.moved, each.weight) in own[:1]), None)
        if saved is None:
            return {}
        later = {partition for moved, _ in own[1:] for partition in moved}
        inputs = zip(saved.moved, saved.inputs, strict=True)
        sent = {at: self._values.read_update(at, data) for at, data in inputs if at not in later}
        self._progress.merged_before_restart(sent, saved.tokens)
        return sent

    def _own_merges(self, origin: Origin, last: MergeRecord) -> list[OwnMerge] | None:
        """Return this node's contributions from ``origin`` to ``last``, oldest first, or None if they are unknown."""
        own: list[OwnMerge] = []
        record = last
        while not record.combines:
            own += self._own_merges_in(record)
            if record.parent == record_hash(origin.record):
                return own[::-1]
            if (parent := origin.find(record.parent)) is None:
                break
            record = parent.record
        return self._merges_of(merged_tokens(origin.record, last, self._local))

    def _own_merges_in(self, record: MergeRecord) -> list[OwnMerge]:
        return [(each.moved, each.weight) for each in record.contributors if each.peer == self._local]

    def _merges_of(self, tokens: int) -> list[OwnMerge] | None:
        """Infer the contributions from their total weight, where their records are gone."""
        if tokens <= 0:  # The count falls if strangers have refused the branch.
            return []
        matching = [(each.moved, tokens) for each in self._inherited if each.weight == tokens]
        if len(matching) == 1:
            return matching
        shard, *others = self._values.shape.shards
        return None if others else [(list(shard), tokens)]

    def end(self) -> None:
        self.origin = self.saved_origin = self._resumed = None
        self._inherited = []
