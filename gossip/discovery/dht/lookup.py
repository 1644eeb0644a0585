"""The state machine of an iterative Kademlia lookup. No I/O.

A lookup queries the closest known peers, which return closer ones, until the peers closest to the key have
all answered. Only peers that have answered appear in the result.

A malicious peer can invent ever closer contacts without end. Two rules limit this. First, a lookup sends at
most QUERIES_MAX queries. Second, each contact belongs to the branch of the seed through which it was found;
with a single seed, each contact that the seed returns starts a branch. A branch drops in priority with each
failure and after every BRANCH_QUERIES queries, so a liar gets only a share of the queries.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Literal

from gossamer.gossip.discovery.dht.routing_table import BUCKET_MAX, closest, distance, peer_key
from gossamer.p2p.transport import PeerId, PeerInfo

ALPHA = 3
"""The number of concurrent queries."""
QUERIES_MAX = 64
CANDIDATES_MAX = 512
BRANCH_QUERIES = BUCKET_MAX


@dataclass(frozen=True, slots=True)
class DhtParameters:
    """The parameters of a Kademlia network. The defaults are those of Gossamer's own DHT."""

    point: Callable[[PeerId], bytes] = peer_key
    """Maps a peer to its position in the key space."""
    replication: int = BUCKET_MAX
    """The replication factor: how many of the peers closest to a key store its records."""
    concurrency: int = ALPHA
    queries_max: int = QUERIES_MAX


GOSSAMER_DHT = DhtParameters()

_State = Literal["named", "asked", "answered", "failed"]


@dataclass(slots=True)
class _Candidate:
    record: PeerInfo
    distance: int
    branch: PeerId
    state: _State = "named"


class Lookup:
    def __init__(
        self,
        key: bytes,
        seeds: Iterable[PeerInfo],
        *,
        local: PeerId,
        parameters: DhtParameters = GOSSAMER_DHT,
    ) -> None:
        self._parameters = parameters
        self._key = key
        self._local = local
        self._candidates: dict[PeerId, _Candidate] = {}
        self._queries: Counter[PeerId] = Counter()
        self._failures: Counter[PeerId] = Counter()
        for record in seeds:
            self._add(record, branch=record.peer)
        self._root = next(iter(self._candidates)) if len(self._candidates) == 1 else None

    def next(self) -> PeerInfo | None:
        """Return the next peer to query, or None if the lookup must wait for replies or has no candidates left."""
        in_flight = sum(each.state == "asked" for each in self._candidates.values())
        if in_flight >= self._parameters.concurrency or self._queries.total() >= self._parameters.queries_max:
            return None
        pending = [each for each in self._candidates.values() if each.state == "named"]
        answered = self.closest()
        for candidate in sorted(pending, key=self._order):
            if len(answered) < self._parameters.replication or candidate.record in self._closest(
                [*answered, candidate.record]
            ):
                candidate.state = "asked"
                self._queries[candidate.branch] += 1
                return candidate.record
        return None

    def answered(self, peer: PeerId, contacts: Iterable[PeerInfo]) -> None:
        """Record a reply from ``peer`` and the contacts that it returned."""
        candidate = self._candidates[peer]
        candidate.state = "answered"
        for record in list(contacts)[: self._parameters.replication]:
            self._add(record, branch=record.peer if peer == self._root else candidate.branch)

    def failed(self, peer: PeerId) -> None:
        """Record that ``peer`` did not answer, or sent an invalid reply."""
        candidate = self._candidates[peer]
        candidate.state = "failed"
        self._failures[candidate.branch] += 1

    def closest(self) -> list[PeerInfo]:
        """Return the closest peers that have answered, nearest first."""
        return self._closest(each.record for each in self._candidates.values() if each.state == "answered")

    def _closest(self, records: Iterable[PeerInfo]) -> list[PeerInfo]:
        return closest(records, self._key, self._parameters.replication, self._parameters.point)

    def _order(self, candidate: _Candidate) -> tuple[int, int]:
        branch = candidate.branch
        return self._failures[branch] + self._queries[branch] // BRANCH_QUERIES, candidate.distance

    def _add(self, record: PeerInfo, *, branch: PeerId) -> None:
        if record.peer == self._local or record.peer in self._candidates or not record.addresses:
            return
        if len(self._candidates) < CANDIDATES_MAX:
            key_distance = distance(self._parameters.point(record.peer), self._key)
            self._candidates[record.peer] = _Candidate(record, key_distance, branch)
