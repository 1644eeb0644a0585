"""Sign, validate and store provider records, which state that a peer is in a run. No I/O.

Records expire by the wall clock. A node whose clock is off by more than CLOCK_SKEW_S cannot be found through
the DHT, but is otherwise unaffected.
"""

import random
from collections import Counter
from collections.abc import Sequence
from itertools import chain

from msgspec.structs import asdict

from gossamer.common.cbor import encode
from gossamer.common.limits import Limits
from gossamer.gossip.address_ranges import ranges_of
from gossamer.gossip.discovery.address_book import can_be_dialled
from gossamer.gossip.discovery.messages import DHT_RECORDS_PER_REPLY_MAX, ProviderClaim, ProviderRecord
from gossamer.p2p.identity.keys import Signer
from gossamer.p2p.transport import PeerId

PURPOSE = "gossamer/provider/1"
RECORD_LIFETIME_S = 3600
"""The lifetime of a record, and thus the longest time for which a departed provider is listed."""
CLOCK_SKEW_S = 600
RENEWED_S_MIN = 60
"""A record with the same addresses that extends the expiry by less than this is ignored, to save a signature check."""
RECORDS_MAX = 4096
RECORDS_PER_KEY_MAX = 64
RECORDS_PER_PEER_MAX = 16
RECORDS_PER_RANGE_MAX = 1024


class RecordRefused(Exception):
    """A provider record is invalid. ``reason`` is a reputation offence, or "expired", which is not penalized."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


def sign_record(signer: Signer, key: bytes, addresses: Sequence[str], *, now_unix_s: float) -> ProviderRecord:
    expires_unix_s = int(now_unix_s) + RECORD_LIFETIME_S
    claim = ProviderClaim(key=key, peer=signer.peer, addresses=list(addresses), expires_unix_s=expires_unix_s)
    return ProviderRecord(**asdict(claim), signature=signer.sign(PURPOSE, encode(claim)))


def check_record(
    record: ProviderRecord, key: bytes, *, now_unix_s: float, signer: Signer, limits: Limits
) -> None:
    """Raise RecordRefused unless ``record`` is a valid, unexpired record for ``key``."""
    if record.key != key:
        raise RecordRefused("malformed")
    if not now_unix_s < record.expires_unix_s <= now_unix_s + RECORD_LIFETIME_S + CLOCK_SKEW_S:
        raise RecordRefused("expired")
    if not all(can_be_dialled(address, chars_max=limits.address_chars_max) for address in record.addresses):
        raise RecordRefused("malformed")
    claim = ProviderClaim(
        key=record.key, peer=record.peer, addresses=record.addresses, expires_unix_s=record.expires_unix_s
    )
    if not signer.verify(PeerId(record.peer), PURPOSE, encode(claim), record.signature):
        raise RecordRefused("signature")


class ProviderStore:
    """A bounded store of provider records, each received directly from its provider."""

    def __init__(self, *, signer: Signer, limits: Limits, rng: random.Random) -> None:
        self._signer = signer
        self._limits = limits
        self._rng = rng
        self._keys: dict[bytes, dict[str, ProviderRecord]] = {}
        self._peer_counts: Counter[str] = Counter()
        self._range_counts: Counter[str] = Counter()

    def __len__(self) -> int:
        return self._peer_counts.total()

    def put(self, record: ProviderRecord, *, now_unix_s: float) -> None:
        """Store ``record`` if there is space. Raises RecordRefused."""
        stored = self._keys.get(record.key, {}).get(record.peer)
        if (
            stored is not None
            and record.addresses == stored.addresses
            and record.expires_unix_s < stored.expires_unix_s + RENEWED_S_MIN
        ):
            return
        check_record(record, record.key, now_unix_s=now_unix_s, signer=self._signer, limits=self._limits)
        if stored is not None:
            if record.expires_unix_s <= stored.expires_unix_s:
                return  # A replay of an older record.
            self._drop(stored)
        if self._evict_for(record, now_unix_s):
            self._keys.setdefault(record.key, {})[record.peer] = record
            self._count(record, 1)

    def sample(self, key: bytes, *, now_unix_s: float) -> list[ProviderRecord]:
        """Return a random sample of the unexpired records for ``key``, as many as fit in one reply."""
        self._drop_expired(self._records_for(key), now_unix_s)
        stored = self._records_for(key)
        return self._rng.sample(stored, min(DHT_RECORDS_PER_REPLY_MAX, len(stored)))

    def _evict_for(self, record: ProviderRecord, now_unix_s: float) -> bool:
        """Return whether ``record`` fits, evicting another record of its key if justified."""
        if self._is_full_for(record):
            self._drop_expired([other for key in self._keys for other in self._records_for(key)], now_unix_s)
        if self._is_full_for(record):
            return False
        rivals = self._records_for(record.key)
        if len(rivals) < RECORDS_PER_KEY_MAX:
            return True
        # Evict from the most crowded address range, so that a Sybil attacker mostly evicts its own records.
        range_counts = Counter(chain.from_iterable(map(_ranges, rivals)))
        worst = max(rivals, key=lambda other: _crowding(other, range_counts))
        if _crowding(worst, range_counts) <= _crowding(record, range_counts) + 1:
            return False
        self._drop(worst)
        return True

    def _is_full_for(self, record: ProviderRecord) -> bool:
        return (
            len(self) >= RECORDS_MAX
            or self._peer_counts[record.peer] >= RECORDS_PER_PEER_MAX
            or _crowding(record, self._range_counts) >= RECORDS_PER_RANGE_MAX
        )

    def _records_for(self, key: bytes) -> list[ProviderRecord]:
        return list(self._keys.get(key, {}).values())

    def _drop_expired(self, records: Sequence[ProviderRecord], now_unix_s: float) -> None:
        for record in records:
            if record.expires_unix_s <= now_unix_s:
                self._drop(record)

    def _drop(self, record: ProviderRecord) -> None:
        del self._keys[record.key][record.peer]
        if not self._keys[record.key]:
            del self._keys[record.key]
        self._count(record, -1)

    def _count(self, record: ProviderRecord, change: int) -> None:
        for counter, names in ((self._peer_counts, {record.peer}), (self._range_counts, _ranges(record))):
            for name in names:
                counter[name] += change
                if not counter[name]:
                    del counter[name]


def _ranges(record: ProviderRecord) -> set[str]:
    return ranges_of(record.addresses)


def _crowding(record: ProviderRecord, range_counts: Counter[str]) -> int:
    return max((range_counts[address_range] for address_range in _ranges(record)), default=0)
