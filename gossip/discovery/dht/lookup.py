"""An iterative Kademlia lookup. Only peers that have answered appear in its result.

A malicious peer can invent ever closer contacts without end. Two rules limit this. First, a lookup sends at
most QUERIES_MAX queries. Second, each contact belongs to the branch of the seed through which it was found;
with a single seed, each contact that the seed returns starts a branch. A branch drops in priority with each
failure and after every BRANCH_QUERIES queries, so a liar gets only a share of the queries.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Literal

import trio

from gossamer.gossip.discovery.dht.routing_table import BUCKET_MAX, closest, distance, peer_key
from gossamer.p2p.transport import PeerId, PeerInfo

ALPHA = 3  # Concurrent queries.
QUERIES_MAX = 64
CANDIDATES_MAX = 512
BRANCH_QUERIES = BUCKET_MAX


@dataclass(frozen=True, slots=True)
class DhtParameters:
    """The parameters of a Kademlia network. The defaults are those of Gossamer's own DHT."""

    point: Callable[[PeerId], bytes] = peer_key  # A peer's position in the key space.
    replication: int = BUCKET_MAX
    """The replication factor: how many of the peers closest to a key store its records."""
    concurrency: int = ALPHA
    queries_max: int = QUERIES_MAX


GOSSAMER_DHT = DhtParameters()

_State = Literal["named", "asked", "answered", "failed"]


@dataclass(slots=True)
class _Candidate:
    info: PeerInfo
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
        for info in seeds:
            self._add(info, branch=info.peer)
        self._root = next(iter(self._candidates)) if len(self._candidates) == 1 else None

    def next(self) -> PeerInfo | None:
        """Return the next peer to query, or None if the lookup must wait for replies or has no candidates left."""
        in_flight = sum(candidate.state == "asked" for candidate in self._candidates.values())
        if in_flight >= self._parameters.concurrency or self._queries.total() >= self._parameters.queries_max:
            return None
        pending = [candidate for candidate in self._candidates.values() if candidate.state == "named"]
        answered = self.closest()
        for candidate in sorted(pending, key=self._order):
            if len(answered) < self._parameters.replication or candidate.info in self._closest(
                [*answered, candidate.info]
            ):
                candidate.state = "asked"
                self._queries[candidate.branch] += 1
                return candidate.info
        return None

    def answered(self, peer: PeerId, contacts: Iterable[PeerInfo]) -> None:
        candidate = self._candidates[peer]
        candidate.state = "answered"
        for info in list(contacts)[: self._parameters.replication]:
            self._add(info, branch=info.peer if peer == self._root else candidate.branch)

    def failed(self, peer: PeerId) -> None:
        candidate = self._candidates[peer]
        candidate.state = "failed"
        self._failures[candidate.branch] += 1

    def closest(self) -> list[PeerInfo]:
        return self._closest(
            candidate.info for candidate in self._candidates.values() if candidate.state == "answered"
        )

    def _closest(self, infos: Iterable[PeerInfo]) -> list[PeerInfo]:
        return closest(infos, self._key, self._parameters.replication, self._parameters.point)

    def _order(self, candidate: _Candidate) -> tuple[int, int]:
        branch = candidate.branch
        return self._failures[branch] + self._queries[branch] // BRANCH_QUERIES, candidate.distance

    def _add(self, info: PeerInfo, *, branch: PeerId) -> None:
        if info.peer == self._local or info.peer in self._candidates or not info.addresses:
            return
        if len(self._candidates) < CANDIDATES_MAX:
            key_distance = distance(self._parameters.point(info.peer), self._key)
            self._candidates[info.peer] = _Candidate(info, key_distance, branch)


async def run_lookup(
    lookup: Lookup, ask: Callable[[PeerInfo], Awaitable[Sequence[PeerInfo] | None]], *, timeout_s: float
) -> list[PeerInfo]:
    """Run ``lookup`` for at most ``timeout_s``, and return the closest peers that answered.

    ``ask(info)`` queries one node and returns its contacts, or None if it did not answer.
    """

    async def ask_one(info: PeerInfo) -> None:
        contacts = await ask(info)
        if contacts is None:
            lookup.failed(info.peer)
        else:
            lookup.answered(info.peer, contacts)
        ask_next()

    def ask_next() -> None:
        while (info := lookup.next()) is not None:
            nursery.start_soon(ask_one, info)

    with trio.move_on_after(timeout_s):
        async with trio.open_nursery() as nursery:
            ask_next()
    return lookup.closest()
