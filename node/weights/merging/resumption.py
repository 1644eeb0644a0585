"""Keeps the unmerged steps of a checkpoint that is older than the last merge.

They are the checkpoint's weights minus the merge that it is based on, and minus the contribution that was pending, if
the swarm has merged that since. The store still has that merge, and the contribution is saved with the checkpoint.
"""

from __future__ import annotations

import contextlib
from dataclasses import dataclass

import msgspec
from torch import Tensor

from gossamer.common.size_policy import SAVED_CONTRIBUTION_BYTES_MAX
from gossamer.gossip.disk import Disk
from gossamer.gossip.merge.messages import MergeRecord
from gossamer.gossip.merge.rules.blob_sizes import Precision
from gossamer.gossip.merge.rules.record import record_hash
from gossamer.gossip.merge.rules.work import work_of
from gossamer.gossip.stored_file import SEALED_CBOR, StoredFile
from gossamer.node.trainer.handle import TrainerHandle
from gossamer.node.weights.merging.adoption import AdoptionPlan, carry_over, continues
from gossamer.node.weights.merging.values import MergeValues, PendingContribution
from gossamer.training.inner.learner import WeightsUnavailable
from gossamer.training.outer.state import ModelOuterState


class SavedContribution(msgspec.Struct, frozen=True):
    parent: bytes
    weight: int
    tokens: int
    """The trainer's tokens when it contributed."""
    inputs: list[bytes]


_FILE = StoredFile("merges/contribution", SavedContribution, SEALED_CBOR)


@dataclass(frozen=True, slots=True)
class Origin:
    """The merge that the live weights are based on."""

    record: MergeRecord
    state: ModelOuterState


class Resumption:
    def __init__(self, values: MergeValues, local: str) -> None:
        self._values = values
        self._local = local
        self.origin: Origin | None = None
        """The merge of the resumed checkpoint, until the first rebase."""
        self._inherited: SavedContribution | None = None
        self._resumed: tuple[Tensor, int] | None = None
        """The checkpoint's weights and tokens. A contribution that followed it has all of its steps."""
        self._unsaved: SavedContribution | None = None
        self._saved_parent = b""

    def capture(self, parent: bytes, pending: PendingContribution, tokens: int) -> None:
        """Note the contribution that a checkpoint contains. Call this on the training worker."""
        parts = [values.data for _, values in sorted(pending.sent.items())]
        size = self._values.size.scale.up(sum(map(len, parts)))
        fits = len(parts) == len(self._values.partitions) and size <= SAVED_CONTRIBUTION_BYTES_MAX
        if fits and self._values.recipe.combines_branches and parent != self._saved_parent:
            self._unsaved = SavedContribution(parent, pending.weight, tokens, list(map(bytes, parts)))

    async def save(self, disk: Disk) -> None:
        contribution, self._unsaved = self._unsaved, None
        if contribution is not None:
            with contextlib.suppress(
                OSError
            ):  # Checkpoints report a full disk, and the next one tries again.
                await _FILE.write(disk, contribution)
                self._saved_parent = contribution.parent

    async def restore(self, disk: Disk, based_on: bytes, trainer: TrainerHandle) -> None:
        """Call this once ``trainer`` has resumed a checkpoint that is ``based_on`` that merge."""
        if not (self._values.recipe.combines_branches and trainer.tokens and trainer.has_weights):
            return
        saved = await _FILE.load(disk)
        if saved is not None and saved.parent == based_on and saved.tokens <= trainer.tokens:
            self._inherited = saved
        if trainer.size.copies_resumed_weights and not trainer.spec.is_custom:
            with contextlib.suppress(WeightsUnavailable):  # The trainer has died, and is being replaced.
                self._resumed = await trainer.between_steps(trainer.copy), trainer.tokens

    def plan(
        self, based_on: bytes, record: MergeRecord, state: ModelOuterState
    ) -> tuple[AdoptionPlan, int | None] | None:
        """Plan the move to ``state``, the results of ``record``, or return None if the unmerged steps are unknown.

        Also returns the trainer's tokens that are merged, if ``record`` changes that.
        """
        origin, saved, everything = self.origin, self._inherited, range(len(record.results))
        if origin is None or record_hash(origin.record) != based_on or not continues(origin.record, record):
            return None
        if not (merged := self._merged_tokens(origin.record, record)):
            return carry_over(state, origin.state, everything), None
        if saved is not None and merged == saved.weight:
            weights, tokens = None, saved.tokens
            sent = {at: self._values.read_update(at, data) for at, data in enumerate(saved.inputs)}
        elif self._resumed is not None:
            (weights, tokens), sent = self._resumed, {}
        else:
            return None
        pending = PendingContribution(weights, merged, is_final=False, precision=Precision.USUAL, sent=sent)
        base = self._values.included_part(pending, record, origin.state)
        return AdoptionPlan(state, everything, base), tokens

    def _merged_tokens(self, before: MergeRecord, after: MergeRecord) -> int:
        if after.parent == record_hash(before) and not after.combines:
            return sum(each.weight for each in after.contributors if each.peer == self._local)
        return work_of(after.work or (), self._local).tokens - work_of(before.work or (), self._local).tokens

    def end(self) -> None:
        self.origin = self._inherited = self._resumed = None
