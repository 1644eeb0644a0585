"""Counts each member's merges and tokens along the chain of committed merge records. No I/O.

The chain retains only recent records and may switch to another branch. The counter therefore keeps older tallies
to fall back on, and recounts from the newest one that is not known to be on an abandoned branch. Merges whose
records this node never held are not counted; ``Tally.merges`` says how many are.
"""

import copy
import heapq

import msgspec

from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.gossip.merge.messages import CommittedRecord, MergeRecord
from gossamer.gossip.merge.rules.record import MergeRound, included_members, record_hash, restored_height
from gossamer.gossip.merge.rules.validation import has_majority
from gossamer.gossip.merge.rules.weighting import Weighting
from gossamer.node.history.marks import Marks

MEMBERS_MAX = DEFAULT_LIMITS.members_max
"""Beyond this many members, those with the least weight are dropped. Their weight stays in the total."""
ROLLBACKS_MAX = 32


class MemberTally(msgspec.Struct):
    merges: int = 0
    weight: float = 0.0
    """The sum of the member's weights in the merges that accepted its contribution."""
    rolled_back: float = 0.0
    """The part of ``weight`` that rollbacks have removed from the model."""

    @property
    def kept(self) -> float:
        return self.weight - self.rolled_back


class Tally(msgspec.Struct):
    """The totals up to and including the record ``head``."""

    head: bytes = b""
    height: int = 0
    merges: int = 0
    weight: float = 0.0
    members: dict[str, MemberTally] = {}
    tokens: dict[str, int] = {}
    """Each member's tokens at ``head``, if records count work."""
    rejected: dict[str, int] = {}
    """The part of ``tokens`` that was in contributions which the owners have rejected."""
    rollbacks: list[tuple[int, int]] = []
    """The heights of the latest rollbacks, each with the height to which it returned."""

    def add(self, record: MergeRecord, round_: MergeRound | None, weighting: Weighting, marks: Marks) -> None:
        """Count ``record``. ``round_`` is None if its parent is not held, and no member then counts as new."""
        round_ = round_ or MergeRound.genesis(record.run)
        weights = weighting.credited(record, round_.members, round_.standings)
        tokens = {entry.peer: entry.tokens - entry.dropped for entry in record.work or ()}
        if tokens and (record.combines or record.height != self.height + 1):
            # This record stands for others that the chain does not hold.
            added = {peer: count - self.tokens.get(peer, 0) for peer, count in tokens.items()}
            weights = {peer: count for peer, count in added.items() if count > 0}
        elif tokens and not restored_height(record):
            self._count_rejected({each.peer for each in record.contributors} - weights.keys(), tokens)
        self.tokens = tokens
        for peer, weight in weights.items():
            member = self.members.setdefault(peer, MemberTally())
            member.merges += 1
            member.weight += weight
        self.head, self.height = record_hash(record), record.height
        self.merges += 1
        self.weight += sum(weights.values())
        if record.review and record.review.rollback_height == record.height:
            self._roll_back(record.review.restores, marks)
        if len(self.members) > MEMBERS_MAX:
            self.members = dict(
                heapq.nlargest(MEMBERS_MAX, self.members.items(), lambda item: item[1].weight)
            )

    def _count_rejected(self, peers: set[str], tokens: dict[str, int]) -> None:
        for peer in peers & tokens.keys():
            self.rejected[peer] = self.rejected.get(peer, 0) + max(0, tokens[peer] - self.tokens.get(peer, 0))
        self.rejected = {peer: count for peer, count in self.rejected.items() if peer in tokens}

    def _roll_back(self, height: int, marks: Marks) -> None:
        self.rollbacks = [*self.rollbacks, (self.height, height)][-ROLLBACKS_MAX:]
        if marks.kept:
            for peer, member in self.members.items():
                member.rolled_back = max(0.0, member.weight - marks.weight_at(height, peer))

    def keep_merges(self, branch: Tally, record: MergeRecord) -> None:
        """Do not count fewer merges than ``branch`` if ``record`` has combined it, which itself counts as only one."""
        combination = record.combines
        if not combination or combination.branch.record != branch.head or combination.kept == "own":
            return
        self.merges = max(self.merges, branch.merges)
        for peer in self.members.keys() & branch.members.keys():
            self.members[peer].merges = max(self.members[peer].merges, branch.members[peer].merges)


class Split(msgspec.Struct):
    """The tally before a minority went on without the ``absent`` members, who may have merged separately."""

    before: Tally
    absent: list[str]


class MergeCounter(msgspec.Struct):
    current: Tally = msgspec.field(default_factory=Tally)
    settled: Tally = msgspec.field(default_factory=Tally)
    """Trails ``current`` by half of the retained records, so that it precedes any recent fork."""
    split: Split | None = None
    marks: Marks = msgspec.field(default_factory=Marks)

    def share_of(self, peer: str, height: int | None = None) -> float:
        """Return the member's part of the model after the merge at ``height``, by default the last."""
        tally = self.current
        removed = sum(member.weight - self._kept(each, height) for each, member in tally.members.items())
        total = tally.weight - removed
        return min(1.0, self._kept(peer, height) / total) if total > 0 else 0.0

    def kept_share(self, peer: str, height: int | None = None) -> float:
        """Return how much of the member's merged training is in the model after the merge at ``height``."""
        weight = self.current.members.get(peer, MemberTally()).weight
        return self._kept(peer, height) / weight if weight else 1.0

    def _kept(self, peer: str, height: int | None) -> float:
        if height is None or height >= self.current.height or not self.marks.kept:
            return self.current.members.get(peer, MemberTally()).kept
        return self.marks.weight_at(height, peer)

    def follow(self, chain: MergeChain, weighting: Weighting) -> None:
        """Bring ``current`` up to the head of ``chain``, which must be fully loaded."""
        if chain.head == self.current.head or not (records := chain.records()):
            return
        position = {committed.record.parent: index for index, committed in enumerate(records)}
        position[chain.head] = len(records)
        before = self.current
        if self.current.head not in position:
            self._fall_back(position, oldest_height=records[0].record.height)
        for committed in records[position.get(self.current.head, 0) :]:
            round_ = chain.round_after(committed.record.parent)
            self._track_split(committed, round_)
            self.current.add(committed.record, round_, weighting, self.marks)
            self.marks.add(
                self.current.height, {peer: each.kept for peer, each in self.current.members.items()}
            )
            self.current.keep_merges(before, committed.record)
        for committed in records[position.get(self.settled.head, 0) : len(records) // 2]:
            round_ = chain.round_after(committed.record.parent)
            self.settled.add(committed.record, round_, weighting, self.marks)

    def _fall_back(self, position: dict[bytes, int], *, oldest_height: int) -> None:
        """Restart from the newest tally that is on the chain or, failing that, from one older than its records."""
        before_split = [] if self.split is None else [self.split.before]
        on_chain = [tally for tally in (self.settled, *before_split) if tally.head in position]
        # These cannot be checked against the chain. After a split, only the merges before it are certain.
        candidates = before_split or [self.current, self.settled]
        older = [tally for tally in candidates if tally.height < oldest_height - 1]
        start = next(iter(on_chain + older), Tally())
        if self.split is not None and self.split.before.height >= start.height:
            self.split = None
        self.current, self.settled = copy.deepcopy(start), copy.deepcopy(start)

    def _track_split(self, committed: CommittedRecord, round_: MergeRound | None) -> None:
        record = committed.record
        if self.split is None:
            if record.absent and round_ is not None and not has_majority(committed, round_):
                self.split = Split(copy.deepcopy(self.current), record.absent)
        elif not set(included_members(record)).isdisjoint(self.split.absent):
            self.split = None
