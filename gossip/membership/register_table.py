"""The replicated table of signed registers, which carries heartbeats and snapshot votes. No I/O.

A register is keyed by (author, kind), and the version with the greatest stamp wins. Merging two tables is
therefore commutative, associative and idempotent (a map of last-writer-wins registers: Shapiro et al., "A
comprehensive study of Convergent and Commutative Replicated Data Types", 2011, section 3.2).
"""

import struct
from bisect import bisect_left
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from msgspec.structs import replace

from gossamer.common.cbor import encode
from gossamer.common.errors import MalformedMessage
from gossamer.common.limits import Limits
from gossamer.gossip.membership.envelopes import (
    OfferResult,
    RegisterEntry,
    check_length,
    decode_entry,
    decode_envelope,
    register_key,
    signed_payload,
)
from gossamer.gossip.membership.messages import (
    REGISTER_BODIES,
    REGISTER_BODY_BYTES_MAX,
    REGISTER_KEY_BYTES,
    REGISTER_STAMP_BYTES,
    SignedRegister,
)
from gossamer.gossip.messages import GossipMessage
from gossamer.p2p.identity.keys import Signer
from gossamer.p2p.transport import PeerId

PURPOSE = "gossamer/notice/1"
AUTHOR_SILENCE_S = 600.0
"""When the table is full, authors that have been silent for this long are dropped to admit a new one."""
GONE_S = 3600.0
"""Authors silent for this long are dropped once there are more than GONE_KEPT of them. Every sync lists every
register, and newcomers would otherwise learn of members that left months ago.
"""
HEARD_ONCE_S = 120.0
"""The silence limit for authors that were never seen to update a register. A live member sends a heartbeat
every few seconds, whereas the last heartbeats of departed members would pass from one newcomer to the next
indefinitely.
"""
GONE_KEPT = 64
TOMBSTONE_S = 3600.0
"""For this long, a tombstone rejects old versions from a dropped author, which other peers may still forward.
Tombstones expire so that a node restored from an old backup can rejoin.
"""
TOMBSTONES_MAX = 1 << 14

IMMEDIATE_REPUBLISHES_MAX = 8
"""How many conflicts with our own registers trigger an immediate republish. Earlier incarnations cause fewer
than this. A running copy of this node causes them without end, so later ones wait for the next heartbeat.
"""

REFUSED_KEYS_MAX = 1024
"""The number of registers of unknown kinds that are remembered, so that they are not requested in every sync."""

ROW_BYTES = REGISTER_KEY_BYTES + REGISTER_STAMP_BYTES
_ROW = struct.Struct(f"{ROW_BYTES}s")

RegisterListener = Callable[[PeerId, str, GossipMessage | None], None]
"""Called as ``listener(author, kind, body)``. ``body`` is None if the register was dropped."""


@dataclass(frozen=True, slots=True)
class RegisterStatistics:
    authors: int
    registers: int
    bytes_held: int
    incarnation_jumps: int
    """How often a newer register with our key arrived, which indicates a restored backup or a duplicate key."""


@dataclass(frozen=True, slots=True)
class TableDifference:
    missing: list[bytes]
    """The encoded registers that the peer lacks or holds in an older version."""
    wanted: list[bytes]
    """The keys for which the peer has a newer version that we have neither rejected nor dropped."""


class RegisterTable:
    """The registers that one node holds for one run.

    ``incarnation`` must exceed that of every earlier process with this identity; the node keeps a counter on
    disk. If a newer register with our key arrives anyway, the table raises its incarnation above it and
    republishes. A body that ``is_allowed`` rejects counts as malformed.
    """

    def __init__(
        self,
        *,
        signer: Signer,
        run: bytes,
        incarnation: int,
        limits: Limits,
        is_allowed: Callable[[GossipMessage], bool] = lambda body: True,
    ) -> None:
        self._is_allowed = is_allowed
        self.is_steward: Callable[[PeerId], bool] = lambda peer: False
        """Selects the few authors that are admitted even to a full table."""
        self._signer = signer
        self._run = run
        self._incarnation = incarnation
        self._incarnation_jumps = 0
        self._sequence = 0
        self._limits = limits
        self._entries: dict[bytes, RegisterEntry] = {}
        self._last_update_s: dict[PeerId, float] = {}
        self._updated_authors: set[PeerId] = set()
        self._published: dict[str, GossipMessage] = {}
        self._listeners: list[RegisterListener] = []
        self._on_conflict: list[Callable[[float], None]] = []
        self._versions = _Versions()
        self._refused: dict[bytes, bytes] = {}
        """The rows of registers of unknown kinds, by key."""
        self._tombstones: dict[bytes, tuple[bytes, float]] = {}
        """For each key of a dropped author, a row with the author's last stamp and an expiry time. Oldest first."""

    @property
    def incarnation(self) -> int:
        """The current incarnation. The caller should persist it, because it may have been raised."""
        return self._incarnation

    def publish(self, kind: str, body: GossipMessage, now_s: float) -> SignedRegister:
        """Sign and store ``body`` as our register ``kind``. Raises ValueError if it is too large.

        The sequence number is the time in milliseconds, so that receivers can estimate the transit delay.
        """
        assert type(body) is REGISTER_BODIES[kind]
        self._sequence = max(self._sequence + 1, int(now_s * 1000))
        unsigned = SignedRegister(
            author=self._signer.peer,
            kind=kind,
            incarnation=self._incarnation,
            sequence=self._sequence,
            body=encode(body),
            signature=bytes(64),
        )
        register = replace(
            unsigned, signature=self._signer.sign(PURPOSE, signed_payload(self._run, unsigned))
        )
        packed = encode(register)
        if len(packed) > self._limits.notice_bytes_max or len(register.body) > REGISTER_BODY_BYTES_MAX:
            raise ValueError(f"a {kind} register of {len(packed)} bytes is larger than peers accept")
        self._published[kind] = body
        self._store(decode_entry(decode_envelope(packed)))
        return register

    def offer(self, packed: bytes, now_s: float) -> OfferResult:
        """Validate an encoded register from any source, and store it if it is newer than the stored version."""
        if len(packed) > self._limits.notice_bytes_max:
            return OfferResult.OVERSIZED
        try:
            envelope = decode_envelope(packed)
        except MalformedMessage:
            return OfferResult.MALFORMED
        register, key = envelope.register, envelope.key
        if register.kind not in REGISTER_BODIES:
            if len(self._refused) == REFUSED_KEYS_MAX:
                del self._refused[next(iter(self._refused))]
            self._refused[key] = envelope.row
            return OfferResult.UNKNOWN_KIND
        current = self._entries.get(key)
        if current is not None and envelope.row <= current.envelope.row:
            return OfferResult.KNOWN
        self._expire_tombstones(now_s)
        if envelope.row <= self._tombstone_row(key):
            return OfferResult.KNOWN
        author = PeerId(register.author)
        if not self._signer.verify(author, PURPOSE, signed_payload(self._run, register), register.signature):
            return OfferResult.SIGNATURE
        try:
            entry = decode_entry(envelope)
        except MalformedMessage:
            return OfferResult.MALFORMED
        if not self._is_allowed(entry.body):
            return OfferResult.MALFORMED
        if (current is None and self._is_at_register_limit(author)) or not self._admit_author(author, now_s):
            return OfferResult.TABLE_FULL
        self._store(entry)
        if author != self._signer.peer:
            self._last_update_s[author] = now_s
            if current is not None:
                self._updated_authors.add(author)
        else:
            if register.incarnation >= self._incarnation:
                self._supersede(register.incarnation, now_s)
            for callback in self._on_conflict:
                callback(now_s)
        return OfferResult.ACCEPTED

    def _is_at_register_limit(self, author: PeerId) -> bool:
        count = sum(register_key(author, kind) in self._entries for kind in REGISTER_BODIES)
        return author != self._signer.peer and count >= self._limits.notices_per_author_max

    def _admit_author(self, author: PeerId, now_s: float) -> bool:
        # This node itself takes one of the members_max places.
        if author in self._last_update_s or author == self._signer.peer:
            return True
        if len(self._last_update_s) >= self._limits.members_max - 1 and not self.is_steward(author):
            silent = self._silent_authors(AUTHOR_SILENCE_S, now_s)
            if not silent:
                return False
            self._drop_all(silent, now_s)
        for kind in REGISTER_BODIES:  # The author is back, so its older registers are accepted again.
            self._tombstones.pop(register_key(author, kind), None)
        return True

    def drop_gone(self, now_s: float) -> None:
        """Drop long-silent authors if there are many of them. Call this periodically."""
        gone = self._silent_authors(GONE_S, now_s)
        if len(gone) > GONE_KEPT:
            self._drop_all(gone, now_s)

    def _silent_authors(self, for_s: float, now_s: float) -> list[PeerId]:
        return [
            peer
            for peer, at_s in self._last_update_s.items()
            if now_s - at_s >= (for_s if peer in self._updated_authors else HEARD_ONCE_S)
        ]

    def _drop_all(self, authors: Iterable[PeerId], now_s: float) -> None:
        # Drop all at once, like other nodes: if each table kept another subset, every sync would carry the
        # difference.
        for author in authors:
            self._drop(author, now_s)

    def _drop(self, author: PeerId, now_s: float) -> None:
        del self._last_update_s[author]
        self._updated_authors.discard(author)
        keys = {kind: register_key(author, kind) for kind in REGISTER_BODIES}
        rows = [self._entries[key].envelope.row for key in keys.values() if key in self._entries]
        last_stamp = max(row[REGISTER_KEY_BYTES:] for row in rows)
        for kind, key in keys.items():
            self._tombstones[key] = key + last_stamp, now_s + TOMBSTONE_S
            if self._entries.pop(key, None) is not None:
                self._versions.drop(key)
                self._notify(author, kind, None)

    def _tombstone_row(self, key: bytes) -> bytes:
        return self._tombstones.get(key, (b"", 0.0))[0]

    def _expire_tombstones(self, now_s: float) -> None:
        while self._tombstones:
            oldest = next(iter(self._tombstones))
            if len(self._tombstones) <= TOMBSTONES_MAX and now_s < self._tombstones[oldest][1]:
                return
            del self._tombstones[oldest]

    def _supersede(self, incarnation: int, now_s: float) -> None:
        self._incarnation = incarnation + 1
        self._incarnation_jumps += 1
        if self._incarnation_jumps > IMMEDIATE_REPUBLISHES_MAX:
            return
        for kind, body in list(self._published.items()):
            self.publish(kind, body, now_s)

    def _store(self, entry: RegisterEntry) -> None:
        envelope = entry.envelope
        self._entries[envelope.key] = entry
        self._versions.put(envelope.row)
        self._notify(PeerId(envelope.register.author), envelope.register.kind, entry.body)

    def _notify(self, author: PeerId, kind: str, body: GossipMessage | None) -> None:
        for listener in self._listeners:
            listener(author, kind, body)

    def get(self, author: PeerId, kind: str) -> SignedRegister | None:
        entry = self._entries.get(register_key(author, kind))
        return entry.envelope.register if entry is not None else None

    def verified[Body: GossipMessage](
        self, packed: bytes, body_type: type[Body]
    ) -> tuple[PeerId, Body] | None:
        """Verify a register without storing it or checking its age. Return its author and body, or None if invalid."""
        try:
            envelope = decode_envelope(packed)
            body = decode_entry(envelope).body if envelope.register.kind in REGISTER_BODIES else None
        except MalformedMessage:
            return None
        register = envelope.register
        author = PeerId(register.author)
        if not isinstance(body, body_type):
            return None
        if not self._signer.verify(author, PURPOSE, signed_payload(self._run, register), register.signature):
            return None
        return author, body

    def packed(self, author: PeerId, kind: str) -> bytes | None:
        entry = self._entries.get(register_key(author, kind))
        return entry.envelope.packed if entry is not None else None

    def body_of[Body: GossipMessage](self, author: PeerId, kind: str, body_type: type[Body]) -> Body | None:
        entry = self._entries.get(register_key(author, kind))
        if entry is None:
            return None
        assert isinstance(entry.body, body_type)
        return entry.body

    def __len__(self) -> int:
        return len(self._entries)

    def authors(self) -> list[PeerId]:
        """Return the authors of all registers, sorted. This node is included once it has published one."""
        return sorted({PeerId(entry.envelope.register.author) for entry in self._entries.values()})

    def count_authors(self) -> int:
        ours = (register_key(self._signer.peer, kind) for kind in REGISTER_BODIES)
        return len(self._last_update_s) + any(key in self._entries for key in ours)

    def on_change(self, listener: RegisterListener) -> None:
        """Call ``listener`` for each stored register now and on every change. It must not block or publish."""
        self._listeners.append(listener)
        for entry in list(self._entries.values()):
            listener(PeerId(entry.envelope.register.author), entry.envelope.register.kind, entry.body)

    def on_conflict(self, callback: Callable[[float], None]) -> None:
        """Call ``callback(now_s)`` whenever a newer register arrives that has our key but that we did not write."""
        self._on_conflict.append(callback)

    def statistics(self) -> RegisterStatistics:
        return RegisterStatistics(
            authors=self.count_authors(),
            registers=len(self._entries),
            bytes_held=sum(len(entry.envelope.packed) for entry in self._entries.values()),
            incarnation_jumps=self._incarnation_jumps,
        )

    def versions(self) -> bytes:
        """Return the payload of a Versions message: the key and stamp of every register, in key order."""
        return self._versions.to_bytes()

    def compare(self, registers: bytes) -> TableDifference:
        """Compare with a peer's ``versions()``. Raises MalformedMessage if its rows are truncated or unsorted."""
        rows = [row for (row,) in _ROW.iter_unpack(check_length(registers, ROW_BYTES))]
        theirs = set(rows)
        if len(theirs) < len(rows) or rows != sorted(rows):
            raise MalformedMessage("versions are unsorted or duplicated")
        ours = self._versions.rows
        # Most rows are equal, so the set differences leave only a few to compare individually.
        only_ours = {row[:REGISTER_KEY_BYTES]: row for row in sorted(ours - theirs)}
        only_theirs = {row[:REGISTER_KEY_BYTES]: row for row in sorted(theirs - ours)}
        return TableDifference(
            missing=self.packed_for(key for key, row in only_ours.items() if only_theirs.get(key, b"") < row),
            wanted=[
                key
                for key, row in only_theirs.items()
                if max(only_ours.get(key, b""), self._refused.get(key, b""), self._tombstone_row(key)) < row
            ],
        )

    def packed_for(self, keys: Iterable[bytes]) -> list[bytes]:
        """Return the encoded registers for ``keys``, skipping those that are not stored."""
        entries = (self._entries.get(key) for key in keys)
        return [entry.envelope.packed for entry in entries if entry is not None]


class _Versions:
    """The rows of all registers, maintained incrementally in wire order and format.

    Tables with thousands of registers are compared many times a second, and few registers change in between.
    """

    def __init__(self) -> None:
        self.rows: set[bytes] = set()
        self._sorted: list[bytes] = []
        """The same rows in ascending order, which is key order because each row begins with its key."""

    def put(self, row: bytes) -> None:
        key = row[:REGISTER_KEY_BYTES]
        at = bisect_left(self._sorted, key)
        if at < len(self._sorted) and self._sorted[at].startswith(key):
            self.rows.remove(self._sorted[at])
            self._sorted[at] = row
        else:
            self._sorted.insert(at, row)
        self.rows.add(row)

    def drop(self, key: bytes) -> None:
        self.rows.remove(self._sorted.pop(bisect_left(self._sorted, key)))

    def to_bytes(self) -> bytes:
        return b"".join(self._sorted)
