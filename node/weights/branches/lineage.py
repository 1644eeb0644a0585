"""Remembers where each member was last seen on this node's branch, for longer than the records are retained. No I/O.

A fork begins where members part. These *marks* therefore show at which merge a dropped branch began, and where in this
node's data.
"""

from collections.abc import Sequence

import msgspec

from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.gossip.merge.messages import CommittedRecord
from gossamer.gossip.merge.rules.record import MergeRound, record_hash, tokens_of
from gossamer.gossip.merge.rules.validation import has_majority
from gossamer.gossip.merge.rules.work import work_of
from gossamer.training.data.sharing import ReadingState

MEMBERS_MAX = 64


class Mark(msgspec.Struct, frozen=True):
    """A record on this node's branch. The default is genesis."""

    record: bytes = b""
    height: int = 0
    tokens: int = 0
    """This node's tokens in the record and its ancestors."""
    reading: ReadingState | None = None
    """What had been read shortly before; None if that is unknown."""


class Lineage(msgspec.Struct):
    head: Mark = msgspec.field(default_factory=Mark)
    last_seen: dict[str, Mark] = {}
    former_voters: list[str] = []
    """The voters that a minority has left out, and that have not returned."""

    def add(
        self,
        committed: CommittedRecord,
        round_: MergeRound | None,
        *,
        local: str,
        reading: ReadingState | None,
    ) -> None:
        """Advance to a record of ``round_``, which is None if its parent is not held."""
        record, present = committed.record, signers(committed)
        tokens = self.head.tokens + tokens_of(local, [committed])
        self.head = Mark(record_hash(record), record.height, tokens, reading)
        for peer in sorted(present - {local}):
            self.saw(peer)
        left_out = record.absent if record.absent and round_ and not has_majority(committed, round_) else []
        former = dict.fromkeys([*self.former_voters, *left_out])
        self.former_voters = [peer for peer in former if peer not in present][-MEMBERS_MAX:]

    def saw(self, peer: str) -> None:
        """Note that ``peer`` holds the head."""
        self.last_seen.pop(peer, None)
        self.last_seen[peer] = self.head
        if len(self.last_seen) > MEMBERS_MAX:
            del self.last_seen[next(iter(self.last_seen))]

    def before(self, tokens: int) -> Mark:
        """Return the latest mark that precedes this node's last ``tokens``."""
        kept = max(0, self.head.tokens - tokens)
        return _latest([mark for mark in self.last_seen.values() if mark.tokens <= kept])

    def go_back(self, tokens: int) -> Mark:
        """Forget this node's last ``tokens``, and return the mark before them."""
        kept, fork = max(0, self.head.tokens - tokens), self.before(tokens)
        self.last_seen = {
            peer: mark if mark.tokens <= kept else fork for peer, mark in self.last_seen.items()
        }
        self.head = msgspec.structs.replace(self.head, tokens=kept)
        return fork


def tokens_trained(counted: int, chain: MergeChain, local: str) -> int:
    """Return the tokens behind the last ``counted`` of this node's work, which caps a long contribution."""
    trained = counted
    for committed in reversed(chain.records()):
        round_ = chain.round_after(committed.record.parent)
        if counted <= 0 or round_ is None or committed.record.combines:
            break
        added = work_of(committed.record.work or (), local).tokens - work_of(round_.work, local).tokens
        trained += max(0, tokens_of(local, [committed]) - added)
        counted -= added
    return trained


def signers(committed: CommittedRecord) -> set[str]:
    contributors = {each.peer for each in committed.record.contributors}
    return contributors.union(each.peer for each in committed.acknowledgements)


def _latest(marks: Sequence[Mark]) -> Mark:
    return max(marks, key=lambda mark: mark.height, default=Mark())
