"""The Kademlia routing table: buckets of contacts by XOR distance from this node. No I/O.

Only peers that have answered a call are added. A full bucket keeps its contacts, because long-lived peers
tend to stay, with one exception: a contact of the most crowded address range is replaced by one from a less
crowded range. An attacker with many addresses in one range therefore cannot hold a bucket.
"""

import functools
import random
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

from blake3 import blake3

from gossamer.gossip.address_ranges import ranges_of
from gossamer.gossip.discovery.messages import DHT_BUCKET_MAX
from gossamer.p2p.transport import PeerId, PeerInfo

KEY_BYTES = 32
BUCKET_MAX = DHT_BUCKET_MAX
FAILURES_MAX = 2
"""A contact is dropped after this many consecutive failures."""
KEY_CACHE_SIZE = 1 << 12


def run_key(run: bytes) -> bytes:
    """Return the DHT key of a run. It is a hash, so the nodes that store its records do not learn the run id."""
    return blake3(b"gossamer/dht/run\0" + run).digest()


@functools.lru_cache(maxsize=KEY_CACHE_SIZE)
def peer_key(peer: PeerId) -> bytes:
    return blake3(b"gossamer/dht/peer\0" + peer.encode()).digest()


def distance(left: bytes, right: bytes) -> int:
    return int.from_bytes(left) ^ int.from_bytes(right)


def closest(
    infos: Iterable[PeerInfo],
    key: bytes,
    count: int = BUCKET_MAX,
    point: Callable[[PeerId], bytes] = peer_key,
) -> list[PeerInfo]:
    """Return the ``count`` peers closest to ``key``, nearest first. ``point`` maps a peer to its position.

    At most half come from one address range unless there are too few others. An attacker can generate ids
    close to any key, but cannot easily obtain addresses in many ranges.
    """
    ordered = sorted(infos, key=lambda info: distance(point(info.peer), key))
    range_counts: Counter[str] = Counter()
    preferred: list[PeerInfo] = []
    others: list[PeerInfo] = []
    for info in ordered:
        ranges = ranges_of(info.addresses)
        (preferred if all(range_counts[name] < count // 2 for name in ranges) else others).append(info)
        range_counts.update(ranges)
    chosen = {info.peer for info in (preferred + others)[:count]}
    return [info for info in ordered if info.peer in chosen]


@dataclass(slots=True)
class _Contact:
    info: PeerInfo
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

    def would_accept(self, info: PeerInfo) -> bool:
        """Return whether ``info`` is a new peer that would be added if it answered."""
        bucket = self._buckets.get(self._index(info.peer), {})
        if info.peer == self._local or info.peer in bucket:
            return False
        return len(bucket) < BUCKET_MAX or self._eviction_candidate(bucket, info) is not None

    def answered(self, info: PeerInfo, now_s: float) -> None:
        if info.peer == self._local:
            return
        bucket = self._buckets.setdefault(self._index(info.peer), {})
        if info.peer not in bucket and len(bucket) == BUCKET_MAX:
            evicted = self._eviction_candidate(bucket, info)
            if evicted is None:
                return
            del bucket[evicted]
        bucket[info.peer] = _Contact(info, now_s)

    def failed(self, peer: PeerId) -> None:
        bucket = self._buckets.get(self._index(peer), {})
        if (contact := bucket.get(peer)) is not None:
            contact.failures += 1
            if contact.failures >= FAILURES_MAX:
                del bucket[peer]

    def closest(self, key: bytes, *, exclude: PeerId | None = None) -> list[PeerInfo]:
        return closest((contact.info for contact in self._contacts() if contact.info.peer != exclude), key)

    def stalest(self, *, before_s: float) -> PeerInfo | None:
        """Return the contact that has been silent longest, if its last reply was before ``before_s``."""
        contact = min(self._contacts(), key=lambda contact: contact.answered_s, default=None)
        return contact.info if contact is not None and contact.answered_s < before_s else None

    def key_near(self, peer: PeerId, rng: random.Random) -> bytes:
        index = self._index(peer)
        return (int.from_bytes(self._key) ^ (1 << index | rng.getrandbits(index))).to_bytes(KEY_BYTES)

    def _contacts(self) -> list[_Contact]:
        return [contact for bucket in self._buckets.values() for contact in bucket.values()]

    def _index(self, peer: PeerId) -> int:
        return max(0, distance(self._key, peer_key(peer)).bit_length() - 1)

    def _eviction_candidate(self, bucket: Mapping[PeerId, _Contact], info: PeerInfo) -> PeerId | None:
        """Return the contact of a full bucket that ``info`` may replace, or None."""
        range_counts = Counter(
            name for contact in bucket.values() for name in ranges_of(contact.info.addresses)
        )

        def crowding(other: PeerInfo) -> int:
            return max(range_counts[name] for name in ranges_of(other.addresses))

        # Among equally crowded contacts, evict the newest: long-lived contacts are more valuable.
        peer = max(reversed(list(bucket)), key=lambda other: crowding(bucket[other].info))
        return peer if crowding(bucket[peer].info) > crowding(info) + 1 else None
