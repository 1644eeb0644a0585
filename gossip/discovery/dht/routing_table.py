"""The Kademlia routing table. No I/O.

Peers and keys are 256-bit values, and their distance is their XOR. A bucket holds up to BUCKET_MAX contacts
whose distances from this node have the same highest bit. A node thus knows many peers near itself and a few
in every other region.

Only peers that have answered a call are added. A full bucket keeps its contacts, because long-lived peers
tend to stay, with one exception: a contact of the most crowded address range is replaced by one from a less
crowded range. An attacker with many addresses in one range therefore cannot hold a bucket.
"""

from __future__ import annotations

import functools
import random
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

from blake3 import blake3

from gossamer.gossip.address_ranges import range_of
from gossamer.gossip.discovery.messages import DHT_BUCKET_MAX
from gossamer.p2p.transport import PeerId, PeerInfo

KEY_BYTES = 32
BUCKET_MAX = DHT_BUCKET_MAX
FAILURES_MAX = 2
"""A contact is dropped after this many consecutive failures."""
PEERS_REMEMBERED = 1 << 12
"""The size of the cache for ``peer_key``."""


def run_key(run: bytes) -> bytes:
    """Return the DHT key of a run. It is a hash, so the nodes that store its records do not learn the run id."""
    return blake3(b"gossamer/dht/run\0" + run).digest()


@functools.lru_cache(maxsize=PEERS_REMEMBERED)
def peer_key(peer: PeerId) -> bytes:
    """Return the position of ``peer`` in the key space."""
    return blake3(b"gossamer/dht/peer\0" + peer.encode()).digest()


def distance(left: bytes, right: bytes) -> int:
    return int.from_bytes(left) ^ int.from_bytes(right)


def closest(
    records: Iterable[PeerInfo],
    key: bytes,
    count: int = BUCKET_MAX,
    point: Callable[[PeerId], bytes] = peer_key,
) -> list[PeerInfo]:
    """Return the ``count`` records closest to ``key``, nearest first. ``point`` maps a peer to its position.

    At most half come from one address range unless there are too few others. An attacker can generate ids
    close to any key, but cannot easily obtain addresses in many ranges.
    """
    ordered = sorted(records, key=lambda record: distance(point(record.peer), key))
    range_counts: Counter[str] = Counter()
    preferred: list[PeerInfo] = []
    others: list[PeerInfo] = []
    for record in ordered:
        ranges = _ranges(record)
        (preferred if all(range_counts[each] < count // 2 for each in ranges) else others).append(record)
        range_counts.update(ranges)
    chosen = {record.peer for record in (preferred + others)[:count]}
    return [record for record in ordered if record.peer in chosen]


def _ranges(record: PeerInfo) -> set[str]:
    return {range_of(address) for address in record.addresses}


@dataclass(slots=True)
class _Contact:
    record: PeerInfo
    answered_s: float
    failures: int = 0


class RoutingTable:
    def __init__(self, local: PeerId) -> None:
        self._local = local
        self._key = peer_key(local)
        self._buckets: dict[int, dict[PeerId, _Contact]] = {}

    def __len__(self) -> int:
        return sum(len(bucket) for bucket in self._buckets.values())

    def __contains__(self, peer: PeerId) -> bool:
        return peer in self._buckets.get(self._index(peer), {})

    def would_accept(self, record: PeerInfo) -> bool:
        """Return whether ``record`` is a new peer that would be added if it answered."""
        bucket = self._buckets.get(self._index(record.peer), {})
        if record.peer == self._local or record.peer in bucket:
            return False
        return len(bucket) < BUCKET_MAX or self._eviction_candidate(bucket, record) is not None

    def answered(self, record: PeerInfo, now_s: float) -> None:
        """Add or refresh a peer that has answered a call."""
        if record.peer == self._local:
            return
        bucket = self._buckets.setdefault(self._index(record.peer), {})
        if record.peer not in bucket and len(bucket) == BUCKET_MAX:
            evicted = self._eviction_candidate(bucket, record)
            if evicted is None:
                return
            del bucket[evicted]
        bucket[record.peer] = _Contact(record, now_s)

    def failed(self, peer: PeerId) -> None:
        """Record that ``peer`` did not answer a call, or sent an invalid reply."""
        bucket = self._buckets.get(self._index(peer), {})
        if (contact := bucket.get(peer)) is not None:
            contact.failures += 1
            if contact.failures >= FAILURES_MAX:
                del bucket[peer]

    def closest(self, key: bytes, *, exclude: PeerId | None = None) -> list[PeerInfo]:
        return closest((each.record for each in self._contacts() if each.record.peer != exclude), key)

    def stalest(self, *, before_s: float) -> PeerInfo | None:
        """Return the contact that has been silent longest, if its last reply was before ``before_s``."""
        contact = min(self._contacts(), key=lambda each: each.answered_s, default=None)
        return contact.record if contact is not None and contact.answered_s < before_s else None

    def key_near(self, peer: PeerId, rng: random.Random) -> bytes:
        index = self._index(peer)
        return (int.from_bytes(self._key) ^ (1 << index | rng.getrandbits(index))).to_bytes(KEY_BYTES)

    def _contacts(self) -> list[_Contact]:
        return [contact for bucket in self._buckets.values() for contact in bucket.values()]

    def _index(self, peer: PeerId) -> int:
        return max(0, distance(self._key, peer_key(peer)).bit_length() - 1)

    def _eviction_candidate(self, bucket: Mapping[PeerId, _Contact], record: PeerInfo) -> PeerId | None:
        """Return the contact of a full bucket that ``record`` may replace, or None."""
        range_counts = Counter(each for contact in bucket.values() for each in _ranges(contact.record))

        def crowding(other: PeerInfo) -> int:
            return max(range_counts[each] for each in _ranges(other))

        # Among equally crowded contacts, evict the newest: long-lived contacts are more valuable.
        peer = max(reversed(list(bucket)), key=lambda each: crowding(bucket[each].record))
        return peer if crowding(bucket[peer].record) > crowding(record) + 1 else None
