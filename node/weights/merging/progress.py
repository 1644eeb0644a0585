"""Accounts for one node's training: which of its tokens are merged, discarded or still unmerged. No I/O.

Tokens are settled in the order in which they were trained, so one count divides them::

    0 .......................... settled ................................. trained
      merged or discarded                 unmerged: only in the live weights

Always, ``trained == merged + discarded + unmerged``. A contribution covers the tokens that were unmerged when it was
made. They stay unmerged until a merge that includes them is adopted, so a failed round loses and repeats none.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping

from torch import Tensor

from gossamer.gossip.merge.rules.blob_sizes import Precision
from gossamer.gossip.messages import BlobRef
from gossamer.node.status import DiscardReason
from gossamer.node.weights.merging.values import PendingContribution

LEFT_OUT_MAX = 4
"""Missed merges in a row before a node resets to the global weights, if the others may be refusing its own."""


class UnmergedProgress:
    """``trained()`` returns the trainer's tokens. Only the methods of this class assign to its attributes."""

    def __init__(self, trained: Callable[[], int], *, based_on: bytes, settled: int) -> None:
        self._trained = trained
        self.based_on = based_on
        """The merge that the live weights are based on."""
        self.settled = settled
        self.discarded: Counter[DiscardReason] = Counter()
        """Settled tokens that are not in the global weights. Only those of dropped branches outlast a restart."""
        self.is_closed = True
        """False if the last contribution that was merged has left a compression error behind."""
        self.merges_missed = 0
        """The number of consecutive merges that have left out this node's contribution."""
        self._left_out: set[bytes] = set()
        """The parents of the latest of those merges. An adoption that is retried counts once."""
        self._pending: dict[bytes, PendingContribution] = {}
        self._set_aside: tuple[PendingContribution, list[BlobRef]] | None = None
        """A contribution for whichever round it is ready for, and its inputs."""
        self._orphaned: dict[PendingContribution, DiscardReason | None] = {}
        """Pending contributions that the live weights no longer contain, so that a rebase must not subtract them.
        If their tokens count as discarded for now, the value is the reason.
        """

    @property
    def merged(self) -> int:
        return self.settled - self.discarded.total()

    @property
    def unmerged(self) -> int:
        return self._trained() - self.settled

    @property
    def has_unmerged_steps(self) -> bool:
        return self.unmerged > 0

    # --- contributions ----------------------------------------------------------------------------------------

    @property
    def pending(self) -> Mapping[bytes, PendingContribution]:
        """The contributions to undecided rounds, by the hashes of their parents."""
        return self._pending

    @property
    def inputs_set_aside(self) -> list[BlobRef] | None:
        return None if self._set_aside is None else self._set_aside[1]

    @property
    def has_detached_contribution(self) -> bool:
        """True if a merge may include a contribution of this process that is set aside or orphaned."""
        return bool(self._set_aside or self._orphaned)

    def if_live(self, pending: PendingContribution | None) -> PendingContribution | None:
        """Return ``pending`` if the live weights still contain it."""
        return None if pending in self._orphaned else pending

    def contribution(
        self,
        snapshot: Tensor | None = None,
        precision: Precision = Precision.USUAL,
        *,
        is_final: bool = False,
    ) -> PendingContribution:
        """Return a contribution of the unmerged tokens. Without any, it has the weight 1."""
        return PendingContribution(
            snapshot, max(1, self.unmerged), is_final, precision, first_token=self.settled
        )

    def offer(self, parent: bytes, pending: PendingContribution) -> None:
        self._pending[parent] = pending

    def withdraw(self, parent: bytes) -> None:
        """Forget a contribution that was never sent, and so cannot be left out."""
        del self._pending[parent]

    def set_aside(self, pending: PendingContribution, inputs: list[BlobRef]) -> None:
        self._set_aside = pending, inputs

    def offer_set_aside(self, parent: bytes) -> None:
        if self._set_aside is not None:
            self._pending.setdefault(parent, self._set_aside[0])

    def drop_set_aside(self) -> None:
        self._set_aside = None

    def request_closing(self) -> None:
        self.is_closed = False

    def close(self) -> None:
        """Note that no further merge is worth waiting for, even if a compression error remains."""
        self.is_closed = True

    # --- merges -----------------------------------------------------------------------------------------------

    def left_out(self, parent: bytes) -> bool:
        """Count a merge that lacks the pending contribution. Return True for every ``LEFT_OUT_MAX``-th in a row."""
        if len(self._left_out) == LEFT_OUT_MAX and parent not in self._left_out:
            self._left_out.clear()
        self.merges_missed += 1
        self._left_out.add(parent)
        return len(self._left_out) == LEFT_OUT_MAX

    def not_left_out(self, *, contributed: bool) -> None:
        self._left_out.clear()
        if contributed:
            self.merges_missed = 0

    def overwritten(self, reason: DiscardReason) -> None:
        """Discard the unmerged tokens, because global weights replace the live weights."""
        tokens = self.unmerged
        self._count(reason, max(0, tokens))
        self.settled, self._set_aside = self.settled + tokens, None
        self._orphaned = {each: self._orphaned.get(each) or reason for each in list(self._pending.values())}

    def rebased(
        self, merge: bytes, included: PendingContribution | None = None, *, is_rejected: bool = False
    ) -> None:
        """Note that the live weights are based on ``merge``, which has averaged or rejected ``included``."""
        self.based_on = merge
        if included is None:
            return
        self.is_closed = included.precision != Precision.USUAL
        end = min(included.first_token + included.weight, self._trained())
        if reason := self._orphaned.get(included):
            self._count(reason, included.first_token - min(end, self.settled))
        if is_rejected:
            self._count("rejected", end - included.first_token)
        self.settled = max(self.settled, end)

    def rounds_ended(self) -> None:
        self._pending.clear()
        self._orphaned = {}

    def branch_dropped(self, tokens: int) -> None:
        """Count merged tokens as discarded."""
        self._count("branch", tokens)

    def _count(self, reason: DiscardReason, tokens: int) -> None:
        # The training worker calls this too, so the counter that the status may be reading stays as it is.
        self.discarded = self.discarded + Counter({reason: tokens})

    # --- restarts ---------------------------------------------------------------------------------------------

    def merged_before_restart(self, tokens: int) -> None:
        """Note that an earlier process has contributed the first ``tokens``."""
        self.settled = min(tokens, self._trained())

    def trainer_replaced(self, based_on: bytes) -> None:
        """Note that a new trainer has resumed a checkpoint, which may predate the pending contributions."""
        self.based_on, self._set_aside = based_on, None
        self._orphaned = {each: self._orphaned.get(each) for each in self._pending.values()}
