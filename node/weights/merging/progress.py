"""Accounts for one node's training: which of its tokens are merged, discarded or still unmerged. No I/O.

Every step changes all shards of the model, but a merge may cover only one. Each shard therefore has its own account.
It settles tokens in the order in which they were trained, so one count divides them::

    0 .......................... settled ................................. trained
      merged or discarded                 unmerged: only in the live weights

In a shard, ``trained == merged + discarded + unmerged``. A contribution covers the tokens that were unmerged when it
was made. They stay unmerged until a merge that includes them is adopted, so a failed round loses and repeats none.
"""

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace

from torch import Tensor

from gossamer.gossip.merge.rules.blob_sizes import Precision
from gossamer.gossip.messages import BlobRef
from gossamer.node.status import DiscardReason
from gossamer.node.weights.merging.adoption import ShardMove, Slot
from gossamer.node.weights.merging.values import PendingContribution, claimed_tokens

LEFT_OUT_MAX = 4
"""Missed merges of a shard in a row before a node resets its weights, if the others may be refusing them."""
INHERITED_MAX = 4
"""Limit on the slots from earlier processes. Only one that ends the run adds a second to a round."""


@dataclass(slots=True, eq=False)
class ShardProgress:
    number: int
    partitions: Sequence[int]
    settled: int = 0
    """Negative in a checkpoint of version 0.8 or 0.9 that has steps from before a change of plan."""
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
        return max(0, self.settled - self.discarded.total())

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
        self, trained: Callable[[], int], *, based_on: bytes, shards: Sequence[Sequence[int]]
    ) -> None:
        self._trained = trained
        self.based_on = based_on
        """The merge that the live weights are based on."""
        self.shards = [ShardProgress(number, each) for number, each in enumerate(shards)]
        self._pending: dict[bytes, PendingContribution] = {}
        self._set_aside: tuple[PendingContribution, list[BlobRef]] | None = None
        """A contribution for whichever rounds it is ready for, and its inputs. Merged shards are removed from it."""
        self._inherited: list[Slot] = []
        """The slots that the last start has read or filled, newest first."""
        self._resumed_tokens = 0
        """The tokens of the checkpoint that the last start has resumed."""
        self._open_round: bytes | None = None
        """The parent of the latest round to which any process may have contributed."""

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

    @property
    def settled_weight(self) -> int:
        """What contributions of all settled tokens weigh together."""
        rotation = len(self.shards)
        return sum(claimed_tokens(range(shard.settled), shard.number, rotation) for shard in self.shards)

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
    def slots(self) -> list[Slot]:
        """Every part of the progress that a merge may include, newest first."""
        set_aside = self._set_aside
        slots = [Slot(*each) for each in list(self._pending.items())]
        slots += [Slot(None, set_aside[0])] if set_aside else []
        return list(dict.fromkeys(slots + self._inherited))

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

    def sent(self, parent: bytes) -> None:
        self._open_round = parent

    def withdraw(self, parent: bytes) -> None:
        """Forget a contribution that was never sent, and so cannot be left out."""
        del self._pending[parent]

    def set_aside(self, pending: PendingContribution, inputs: list[BlobRef]) -> None:
        self._set_aside = pending, inputs

    def offer_prepared(self, parent: bytes, *, is_final: bool) -> None:
        """Offer the contribution that is set aside, or else the slot that a start has filled.

        A second offer to one round could be confused with a dead process's after another crash. Only the final merge
        gets one, because no later one could repeat its steps.
        """
        if self._set_aside is not None:
            self._pending.setdefault(parent, self._set_aside[0])
        elif (inherited := self._inherited_offer(parent)) and not is_final:
            self._pending.setdefault(parent, inherited)

    def _inherited_offer(self, parent: bytes) -> PendingContribution | None:
        return next((slot.contribution for slot in reversed(self._inherited) if slot.parent == parent), None)

    @property
    def has_offer(self) -> bool:
        """True if any process may have contributed to the round after ``based_on``."""
        return bool(self._pending) or self._open_round == self.based_on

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

    def moved(self, merge: bytes, moves: Sequence[ShardMove], reason: DiscardReason) -> None:
        """Note that the live weights are based on ``merge``. ``reason`` says why replaced shards lose their tokens."""
        trained = self._trained()
        for shard, move in zip(self.shards, moves, strict=True):
            if move.merged is not None:
                self._settle(shard, move.subtracted, is_rejected=move.merged.is_rejected)
            if move.is_replaced:
                shard.discard(reason, max(0, trained - shard.settled))
                shard.settled = trained
        self.based_on = merge
        self._pending = {}
        # A dead process may have offered what it had set aside to the open round, but not to a later one.
        set_aside = [slot.contribution for slot in self._inherited if slot.parent is None]
        rests = [self._rest_of(each, moves) for each in set_aside if merge == self._open_round]
        self._inherited = [Slot(None, rest) for rest in rests]
        if any(move.is_replaced for move in moves):
            self._set_aside = None
        elif self._set_aside is not None:
            self._set_aside = self._rest_of(self._set_aside[0], moves), self._set_aside[1]

    def _settle(self, shard: ShardProgress, slot: PendingContribution | None, *, is_rejected: bool) -> None:
        """Count the tokens of a merged contribution. Without a slot, it has followed the resumed checkpoint."""
        end = min(self._trained(), self._resumed_tokens if slot is None else slot.tokens[shard.number].stop)
        if is_rejected:
            shard.discard("rejected", max(0, end - shard.settled))
        shard.settled = max(shard.settled, end)
        if slot is not None:
            shard.is_closed = slot.precision != Precision.USUAL

    def _rest_of(self, set_aside: PendingContribution, moves: Sequence[ShardMove]) -> PendingContribution:
        tokens = list(set_aside.tokens)
        for shard, move in zip(self.shards, moves, strict=True):
            if move.merged is not None or move.is_replaced:
                tokens[shard.number] = range(shard.settled, shard.settled)
        # A call for the whole model encodes the spent shards again, even if its round is then abandoned.
        unspent = {at for shard in self.shards if tokens[shard.number] for at in shard.partitions}
        rest = {partition: values for partition, values in set_aside.sent.items() if partition in unspent}
        return replace(set_aside, tokens=tuple(tokens), sent=rest)

    def rounds_ended(self) -> None:
        self._pending = {}

    def branch_dropped(self, tokens: int) -> None:
        """Count merged tokens as discarded."""
        for shard in self.shards:
            shard.discard("branch", tokens)

    # --- starts -----------------------------------------------------------------------------------------------

    def resume(self, settled: Sequence[int] | None, open_round: bytes | None) -> None:
        """Take over the counts of an earlier node. A new trainer needs none, because the node's counts go on."""
        self._open_round = open_round
        for shard in self.shards:
            shard.settled = self._trained() if settled is None else settled[shard.number]

    def started(self, based_on: bytes, tokens: int, slots: Sequence[Slot]) -> None:
        """Note that the live weights are those of a checkpoint, which may lack what this process has offered."""
        self.based_on = based_on
        self._resumed_tokens = tokens
        self._pending = {}
        self._set_aside = None
        self._inherited = list(slots[-INHERITED_MAX:])

    @property
    def needs_slots(self) -> bool:
        """True if the open round may merge a contribution of which the account knows nothing in some shard."""
        if self._open_round != self.based_on or self._pending:
            return False
        offer = self._inherited_offer(self.based_on)
        return offer is None or not offer.covers([shard.partitions[0] for shard in self.shards])

    def completed_slot(self, snapshot: Tensor | None) -> PendingContribution:
        """Return the stored offer to the open round, with the unmerged tokens in the shards that it lacks."""
        fresh = self.contribution(snapshot)
        if (stored := self._inherited_offer(self.based_on)) is None:
            return fresh
        tokens = tuple(
            (stored if stored.covers(shard.partitions) else fresh).tokens[shard.number]
            for shard in self.shards
        )
        return replace(stored, values=snapshot, tokens=tokens, sent=dict(stored.sent))

    def inherit(self, completed: PendingContribution) -> None:
        stored = self._inherited_offer(self.based_on)
        others = [slot for slot in self._inherited if slot != (self.based_on, stored)]
        self._inherited = [*others, Slot(self.based_on, completed)]
