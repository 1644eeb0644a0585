"""Fetches the records of another member's branch, backwards from its head."""

from collections import ChainMap
from collections.abc import Awaitable, Callable

from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.gossip.merge.messages import CommittedRecord, MergeReply, WantRecord
from gossamer.gossip.merge.rules.record import RecordRefused, record_hash
from gossamer.p2p.transport import PeerId

BLOB_REFS_MAX = 1 << 20
"""Limit on the blob references in one branch. An unverified branch is held in memory, and its sender can forge it."""
CACHED_BRANCHES_MAX = 3

AskForRecord = Callable[[PeerId, WantRecord], Awaitable[MergeReply]]
"""Raises GossamerError if there is no reply."""


class BranchFetcher:
    """Keeps the last few branches. Each record takes a round trip, and a branch is examined again whenever it grows."""

    def __init__(self, chain: MergeChain, ask: AskForRecord) -> None:
        self._chain = chain
        self._ask = ask
        self._cached: dict[PeerId, dict[bytes, tuple[CommittedRecord, PeerId]]] = {}
        """The records of each peer's branch, with the peers that sent them."""

    def has_sent_all(self, peer: PeerId) -> bool:
        """Return whether ``peer`` answers for its whole branch. A hash does not cover a record's acknowledgements."""
        return all(sender == peer for _, sender in self._cached.get(peer, {}).values())

    def clear(self) -> None:
        self._cached.clear()

    async def fetch(self, peer: PeerId, head: CommittedRecord, length_max: int) -> list[CommittedRecord]:
        """Return the unverified records up to ``head``, which ``peer`` has sent, oldest first. Raises GossamerError.

        They begin after a record that is held here, unless ``peer`` has no older ones or a limit is reached. Cached
        records may exceed ``length_max``.
        """
        known = ChainMap(*self._cached.values())
        branch = {record_hash(head.record): (head, peer)}
        wanted, blob_refs = head.record.parent, 0
        try:
            while self._chain.round_after(wanted) is None and blob_refs < BLOB_REFS_MAX:
                if wanted in known and len(branch) < self._chain.length_max:
                    branch[wanted] = known[wanted]
                elif len(branch) < length_max and (committed := await self.fetch_one(peer, wanted)):
                    branch[wanted] = committed, peer
                else:
                    break
                record = branch[wanted][0].record
                blob_refs += len(record.results) + sum(len(each.inputs) for each in record.contributors)
                wanted = record.parent
        finally:
            self._keep(peer, branch)
        return [committed for committed, _ in reversed(branch.values())]

    async def fetch_one(self, peer: PeerId, digest: bytes) -> CommittedRecord | None:
        reply = await self._ask(peer, WantRecord(record=digest))
        if not isinstance(reply, CommittedRecord):
            return None
        if record_hash(reply.record) != digest:
            raise RecordRefused("hash", "a record other than the requested one")
        return reply

    def _keep(self, peer: PeerId, branch: dict[bytes, tuple[CommittedRecord, PeerId]]) -> None:
        self._cached.pop(peer, None)
        self._cached[peer] = branch
        if len(self._cached) > CACHED_BRANCHES_MAX:
            del self._cached[next(iter(self._cached))]
