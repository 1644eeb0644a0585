"""Accounts for one node's training: which of its tokens are merged, discarded or still unmerged. No I/O.

Every step changes all shards of the model, but a merge may cover only one. Each shard therefore has its own account.
It settles tokens in the order in which they were trained, so one count divides them::

    0 .......................... settled ................................. trained
      merged or discarded                 unmerged: only in the live weights

In a shard, ``trained == merged + discarded + unmerged``. A contribution covers the tokens that were unmerged when it
was made. They stay unmerged until a merge that includes them is adopted, so a failed round loses and repeats none.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace

from torch import Tensor

from gossamer.gossip.merge.rules.blob_sizes import Precision
from gossamer.gossip.messages import BlobRef
from gossamer.node.status import DiscardReason
from gossamer.node.weights.merging.values import Included, PendingContribution

LEFT_OUT_MAX = 4
"""Missed merges of a shard in a row before a node resets its weights, if the others may be refusing them."""


@dataclass(slots=True, eq=False)
class ShardProgress:
    number: int
    partitions: Sequence[int]
    settled: int
    discarded: Counter[DiscardReason] = field(default_factory=Counter)
    """Settled tokens that are not in the global weights. Only those of dropped branches outlast a restart."""
    is_closed: bool = True
    """False if the last contribution that was merged has left a compression error behind."""
    merges_missed: int = 0
    """The number of consecutive merges that have left out this node's contribution."""
    left_out: set[bytes] = field(default_factory=set)
    """The parents of the latest of those merges. An adoption that is retried counts once."""

    @property
    def merged(self) -> int:
        return self.settled - self.discarded.total()

    def discard(self, reason: DiscardReason, tokens: int) -> None:
        # The training worker calls this too, so the counter that the status may be reading stays as it is.
        self.discarded = self.discarded + Counter({reason: tokens})

    def miss(self, parent: bytes) -> None:
        if len(self.left_out) == LEFT_OUT_MAX and parent not in self.left_out:
            self.left_out.clear()
        self.merges_missed += 1
        self.left_out.add(parent)


class UnmergedProgress:
    """The accounts of all shards. A token counts as merged only once it is in all of them.

    ``trained()`` returns the trainer's tokens, and ``moved`` always lists the partitions of whole shards.
    """

    def __init__(
        self,
        trained: Callable[[], int],
        *,
        based_on: bytes,
        shards: Sequence[Sequence[int]],
        settled: Sequence[int],
    ) -> None:
        self._trained = trained
        self.based_on = based_on
        """The merge that the live weights are based on."""
        self.shards = [ShardProgress(number, each, settled[number]) for number, each in enumerate(shards)]
        self._pending: dict[bytes, PendingContribution] = {}
        self._sent: dict[bytes, set[tuple[int, ...]]] = {}
        """The partitions for which each round has received the pending contribution."""
        self._set_aside: tuple[PendingContribution, list[BlobRef]] | None = None
        """A contribution for whichever rounds it is ready for, and its inputs. Merged shards are removed from it."""
        self._orphaned: dict[PendingContribution, DiscardReason | None] = {}
        """Pending contributions that the live weights no longer contain, so that a rebase must not subtract them.
        If their tokens count as discarded for now, the value is the reason.
        """
        self._reset: Collection[int] = ()
        """The partitions in which the live weights have started over from the results of ``based_on``."""
        self._sent_before_reset: set[tuple[int, ...]] = set()
        self._checkpointed: dict[PendingContribution, int] = {}
        """The step of the first checkpoint that contains each pending contribution."""

    def _shards_in(self, moved: Collection[int]) -> list[ShardProgress]:
        return [shard for shard in self.shards if shard.partitions[0] in moved]

    @property
    def settled(self) -> int:
        return min(shard.settled for shard in self.shards)

    @property
    def merged(self) -> int:
        return min(shard.merged for shard in self.shards)

    @property
    def discarded(self) -> Counter[DiscardReason]:
        """For each reason, the most tokens that any shard has lost."""
        most: Counter[DiscardReason] = Counter()
        for shard in self.shards:
            most |= shard.discarded
        return most

    @property
    def unmerged(self) -> int:
        return self._trained() - self.settled

    @property
    def has_unmerged_steps(self) -> bool:
        return self.unmerged > 0

    @property
    def is_closed(self) -> bool:
        return all(shard.is_closed for shard in self.shards)

    @property
    def merges_missed(self) -> int:
        return max(shard.merges_missed for shard in self.shards)

    # --- weights ----------------------------------------------------------------------------------------------

    def weight_of(self, pending: PendingContribution, moved: Collection[int]) -> int:
        """Return the tokens that ``pending`` claims in a merge of ``moved``. Without any, it has the weight 1."""
        return max(
            1, sum(self._claimed(shard, pending.tokens[shard.number]) for shard in self._shards_in(moved))
        )

    @property
    def settled_weight(self) -> int:
        """What contributions of all settled tokens weigh together."""
        return sum(self._claimed(shard, range(shard.settled)) for shard in self.shards)

    def _claimed(self, shard: ShardProgress, tokens: range) -> int:
        """Each of S shards claims every S-th token, so that the weights in a chain add up to the tokens trained."""
        rotation = len(self.shards)
        return (tokens.stop + shard.number) // rotation - (tokens.start + shard.number) // rotation

    # --- contributions ----------------------------------------------------------------------------------------

    @property
    def pending(self) -> Mapping[bytes, PendingContribution]:
        """The contributions to undecided rounds, by the hashes of their parents."""
        return self._pending

    @property
    def inputs_set_aside(self) -> list[BlobRef] | None:
        return None if self._set_aside is None else self._set_aside[1]

    @property
    def is_set_aside_spent(self) -> bool:
        return self._set_aside is not None and not self._set_aside[0].sent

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
        """Return a contribution of the unmerged tokens. It has at least one, because no weight can be 0."""
        trained = self._trained()
        tokens = tuple(range(shard.settled, max(trained, shard.settled + 1)) for shard in self.shards)
        return PendingContribution(snapshot, tokens, is_final, precision)

    def offer(self, parent: bytes, pending: PendingContribution) -> None:
        self._pending[parent] = pending

    def sent(self, parent: bytes, moved: Sequence[int]) -> None:
        forms = self._sent.setdefault(parent, set())
        if tuple(moved) not in forms:
            forms.add(tuple(moved))
            self._checkpointed.clear()  # Further shards may have been encoded from later weights.

    def live_offers(self, parent: bytes) -> list[tuple[Included, int]]:
        """Return each form in which the live weights were sent to a round, and its weight."""
        if (pending := self.if_live(self._pending.get(parent))) is None:
            return []
        forms = sorted(self._sent.get(parent, ()))
        return [(Included(pending, moved), self.weight_of(pending, moved)) for moved in forms]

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
        for shard in self.shards:
            shard.is_closed = False

    def close(self) -> None:
        """Note that no further merge is worth waiting for, even if a compression error remains."""
        for shard in self.shards:
            shard.is_closed = True

    # --- merges -----------------------------------------------------------------------------------------------

    def left_out(self, parent: bytes, moved: Collection[int]) -> bool:
        """Count a merge that lacks the pending contribution. Return True for every ``LEFT_OUT_MAX``-th in a row."""
        shards = self._shards_in(moved)
        for shard in shards:
            shard.miss(parent)
        return any(len(shard.left_out) == LEFT_OUT_MAX for shard in shards)

    def not_left_out(self, moved: Collection[int], *, contributed: bool) -> None:
        for shard in self._shards_in(moved):
            shard.left_out.clear()
            if contributed:
                shard.merges_missed = 0

    def overwritten(self, moved: Collection[int], reason: DiscardReason) -> None:
        """Discard the unmerged tokens of ``moved``, because global weights replace the live weights there."""
        trained = self._trained()
        for shard in self._shards_in(moved):
            shard.discard(reason, max(0, trained - shard.settled))
            shard.settled = trained
        self._set_aside = None
        self._orphaned = {each: self._orphaned.get(each) or reason for each in list(self._pending.values())}

    def was_reset(self, partitions: Collection[int]) -> None:
        """Note that ``partitions`` hold nothing beyond ``based_on`` that a contribution has held so far."""
        self._reset = partitions
        self._sent_before_reset = set(self._sent.get(self.based_on, ()))

    def predates_reset(self, moved: Sequence[int], *, is_from_this_process: bool) -> bool:
        """Return whether the live weights hold nothing of a contribution to the round after ``based_on``."""
        is_earlier = not is_from_this_process or tuple(moved) in self._sent_before_reset
        return is_earlier and set(moved).issubset(self._reset)

    def rebased(self, merge: bytes, included: Included | None = None, *, is_rejected: bool = False) -> None:
        """Note that the live weights are based on ``merge``, which has averaged or rejected ``included``."""
        self.based_on = merge
        if included is not None:
            self._settle(included, is_rejected=is_rejected)
        self._spend_set_aside(included.moved if included else ())

    def _settle(self, included: Included, *, is_rejected: bool) -> None:
        pending = included.pending
        for shard in self._shards_in(included.moved):
            tokens = pending.tokens[shard.number]
            end = min(tokens.stop, self._trained())
            if reason := self._orphaned.get(pending):
                shard.discard(reason, tokens.start - min(end, shard.settled))
            if is_rejected:
                shard.discard("rejected", end - tokens.start)
            shard.settled = max(shard.settled, end)
            shard.is_closed = pending.precision != Precision.USUAL

    def _spend_set_aside(self, moved: Collection[int]) -> None:
        if self._set_aside is None:
            return
        pending, inputs = self._set_aside
        tokens = list(pending.tokens)
        for shard in self._shards_in(moved):
            tokens[shard.number] = range(shard.settled, shard.settled)
        # A call for the whole model encodes the spent shards again, even if its round is then abandoned.
        unspent = {at for shard in self.shards if tokens[shard.number] for at in shard.partitions}
        rest = {partition: values for partition, values in pending.sent.items() if partition in unspent}
        self._set_aside = replace(pending, tokens=tuple(tokens), sent=rest), inputs

    def rounds_ended(self) -> None:
        self._pending.clear()
        self._sent.clear()
        self._checkpointed.clear()
        self._orphaned = {}

    def branch_dropped(self, tokens: int) -> None:
        """Count merged tokens as discarded."""
        for shard in self.shards:
            shard.discard("branch", tokens)

    # --- restarts ---------------------------------------------------------------------------------------------

    def merged_before_restart(self, moved: Collection[int], tokens: int) -> None:
        """Note that an earlier process has contributed the first ``tokens`` to ``moved``."""
        for shard in self._shards_in(moved):
            shard.settled = min(tokens, self._trained())

    def claimed_before_restart(self, moved: Collection[int], weight: int) -> None:
        """Like ``merged_before_restart``, for the next contribution in the chain, of which only the weight is known."""
        shards = self._shards_in(moved)
        total = sum(shard.settled for shard in shards) + weight * len(self.shards)
        self.merged_before_restart(moved, total // len(shards))

    def checkpointed(self, step: int) -> None:
        """Note that the live weights are being saved, and with them what was sent of the pending contribution."""
        if self.live_offers(self.based_on):
            self._checkpointed.setdefault(self._pending[self.based_on], step)

    def trainer_replaced(self, based_on: bytes, step: int) -> None:
        """Note that a new trainer has resumed the checkpoint of ``step``, which may predate pending contributions."""
        self.based_on = based_on
        self._set_aside = None
        self.was_reset(())
        for pending in self._pending.values():
            if step < self._checkpointed.get(pending, math.inf):
                self._orphaned.setdefault(pending, None)
