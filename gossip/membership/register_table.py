"""The table of signed registers that spreads everything small: who is here, what they offer, how far they are.

Owns the registers, the order between versions of one register, and the checks a notice passes before it is
held. Never sends anything and never reads a clock: ``gossip.membership.anti_entropy`` reconciles tables over the
network. Relies on ``Signer`` for signatures and on the caller to pass the time.

A register is keyed by (author, kind) and ordered by its stamp: incarnation, sequence, signature; the greatest wins.
Merging two tables is therefore commutative, associative and idempotent (a map of last-writer-wins registers: Shapiro
et al., "A comprehensive study of Convergent and Commutative Replicated Data Types", 2011, section 3.2), so
tables that have seen the same notices are equal whatever the order, grouping or repetition.
"""

from __future__ import annotations

import struct
from bisect import bisect_left
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import TypeVar

from msgspec.structs import replace

from gossamer.common.cbor import encode
from gossamer.common.errors import MalformedMessage
from gossamer.common.limits import Limits
from gossamer.gossip.membership.envelopes import (
    Register,
    Verdict,
    claim_of,
    open_notice,
    read_notice,
    register_key,
    whole,
)
from gossamer.gossip.membership.messages import (
    NOTICE_BODIES,
    NOTICE_BODY_BYTES_MAX,
    REGISTER_KEY_BYTES,
    REGISTER_STAMP_BYTES,
    Notice,
)
from gossamer.gossip.messages import Message
from gossamer.p2p.identity.keys import Signer
from gossamer.p2p.transport import PeerId

PURPOSE = "gossamer/notice/1"
AUTHOR_SILENCE_S = 600.0
"""Authors unheard for this long give up their places when the table is full and a new author asks."""
GONE_S = 3600.0
"""Authors unheard for this long are dropped once there are more than GONE_KEPT: every round tells of every register,
and newcomers would be told of people who were here months ago."""
HEARD_ONCE_S = 120.0
"""The same for those of whom one notice came and none since: who is here says something every few seconds, and whoever
comes is told the last words of those who went before, and would tell the next."""
GONE_KEPT = 64
DROPPED_S = 3600.0
"""For so long nothing is taken of a dropped author but what is newer than its last word, since some still pass that on.
Not for ever: one that begins anew from an old backup could never come back."""
DROPPED_KEYS_KEPT = 1 << 14

ANSWERED_AT_ONCE = 8
"""Times that we go above a notice of ours from elsewhere without delay. Earlier lives have left fewer; a copy of this
node goes on and on, and is answered by heartbeats."""

REFUSED_KEYS_KEPT = 1024
"""Registers of kinds that this version does not know: not asked for again with every round."""

ROW_BYTES = REGISTER_KEY_BYTES + REGISTER_STAMP_BYTES
"""What Versions says of one register: its key and its stamp."""
_ROW = struct.Struct(f"{ROW_BYTES}s")

Body = TypeVar("Body", bound=Message)
Listener = Callable[[PeerId, str, Message | None], None]
"""``heed(author, kind, body)``: what the register holds now, or None when it was dropped."""


@dataclass(frozen=True, slots=True)
class TableStatistics:
    """A snapshot for status and metrics."""

    authors: int
    notices: int
    bytes_held: int
    incarnation_jumps: int
    """Times a newer notice of our own came back: a restored backup, or our key in use elsewhere."""


@dataclass(frozen=True, slots=True)
class Difference:
    """Between our table and another."""

    missing: list[bytes]
    """Notices that the other lacks or holds older, as they travel."""
    wanted: list[bytes]
    """Keys of registers of which the other holds something newer that we have neither refused nor dropped."""


class NoticeTable:
    """The registers one node holds for one run.

    ``incarnation`` must be greater than in any earlier life of this identity; the node keeps a counter on
    disk. Should a newer notice of ours come back nevertheless, the table jumps above it and signs again.
    """

    def __init__(self, *, signer: Signer, run: bytes, incarnation: int, limits: Limits) -> None:
        self._signer = signer
        self._run = run
        self._incarnation = incarnation
        self._incarnation_jumps = 0
        self._sequence = 0
        self._limits = limits
        self._registers: dict[bytes, Register] = {}
        """By key."""
        self._heard_s: dict[PeerId, float] = {}
        self._heard_again: set[PeerId] = set()
        self._said: dict[str, Message] = {}
        self._heeding: list[Listener] = []
        self._on_answer: list[Callable[[float], None]] = []
        self._versions = _Versions()
        self._refused: dict[bytes, bytes] = {}
        """Key -> row of notices whose kind is not known here."""
        self._dropped: dict[bytes, tuple[bytes, float]] = {}
        """By key, for every kind of a dropped author: the row that its last word would have, and until when it counts;
        the oldest first."""

    # --- what we say ------------------------------------------------------------------------------------------

    @property
    def incarnation(self) -> int:
        """The incarnation our notices carry now; worth remembering on disk, as it may have jumped."""
        return self._incarnation

    def publish(self, kind: str, body: Message, now_s: float) -> Notice:
        """Sign ``body`` as our newest word on ``kind`` and hold it. Raises ValueError when it is too large.

        Its sequence is the time in milliseconds, so that others can tell how long it was under way.
        """
        assert type(body) is NOTICE_BODIES[kind]
        self._sequence = max(self._sequence + 1, int(now_s * 1000))
        unsigned = Notice(
            author=self._signer.peer,
            kind=kind,
            incarnation=self._incarnation,
            sequence=self._sequence,
            body=encode(body),
            signature=bytes(64),
        )
        notice = replace(unsigned, signature=self._signer.sign(PURPOSE, claim_of(self._run, unsigned)))
        packed = encode(notice)
        if len(packed) > self._limits.notice_bytes_max or len(notice.body) > NOTICE_BODY_BYTES_MAX:
            raise ValueError(f"a {kind} notice of {len(packed)} bytes is more than peers accept")
        self._said[kind] = body
        self._hold(read_notice(open_notice(packed)))
        return notice

    # --- what others say --------------------------------------------------------------------------------------

    def offer(self, packed: bytes, now_s: float) -> Verdict:
        """Check the bytes of a notice from anywhere and hold it when it is newer than what is held."""
        if len(packed) > self._limits.notice_bytes_max:
            return Verdict.OVERSIZED
        try:
            envelope = open_notice(packed)
        except MalformedMessage:
            return Verdict.MALFORMED
        notice, key = envelope.notice, envelope.key
        if notice.kind not in NOTICE_BODIES:
            if len(self._refused) == REFUSED_KEYS_KEPT:
                del self._refused[next(iter(self._refused))]
            self._refused[key] = envelope.row
            return Verdict.UNKNOWN_KIND
        held = self._registers.get(key)
        if held is not None and envelope.row <= held.envelope.row:
            return Verdict.KNOWN
        self._forget_dropped(now_s)
        if envelope.row <= self._dropped_row(key):
            return Verdict.KNOWN
        author = PeerId(notice.author)
        if not self._signer.verify(author, PURPOSE, claim_of(self._run, notice), notice.signature):
            return Verdict.SIGNATURE
        try:
            register = read_notice(envelope)
        except MalformedMessage:
            return Verdict.MALFORMED
        if not self._make_room(author, now_s):
            return Verdict.TABLE_FULL
        self._hold(register)
        if author != self._signer.peer:
            self._heard_s[author] = now_s
            if held is not None:
                self._heard_again.add(author)
        else:
            if notice.incarnation >= self._incarnation:
                self._rise_above(notice.incarnation, now_s)
            for callback in self._on_answer:
                callback(now_s)
        return Verdict.ACCEPTED

    def _make_room(self, author: PeerId, now_s: float) -> bool:
        # One of the members_max places is ours.
        if author in self._heard_s or author == self._signer.peer:
            return True
        if len(self._heard_s) >= self._limits.members_max - 1:
            silent = self._silent(AUTHOR_SILENCE_S, now_s)
            if not silent:
                return False
            self._drop_all(silent, now_s)
        for kind in NOTICE_BODIES:  # Whatever it said before counts again.
            self._dropped.pop(register_key(author, kind), None)
        return True

    def drop_gone(self, now_s: float) -> None:
        """Forget who has been unheard for long, where they are many. To be called now and then."""
        gone = self._silent(GONE_S, now_s)
        if len(gone) > GONE_KEPT:
            self._drop_all(gone, now_s)

    def _silent(self, for_s: float, now_s: float) -> list[PeerId]:
        return [
            peer
            for peer, at_s in self._heard_s.items()
            if now_s - at_s >= (for_s if peer in self._heard_again else HEARD_ONCE_S)
        ]

    def _drop_all(self, authors: Iterable[PeerId], now_s: float) -> None:
        # All at once, as others do now: of tables that kept some each, every round would carry the difference.
        for author in authors:
            self._drop(author, now_s)

    def _drop(self, author: PeerId, now_s: float) -> None:
        del self._heard_s[author]
        self._heard_again.discard(author)
        keys = {kind: register_key(author, kind) for kind in NOTICE_BODIES}
        rows = [self._registers[key].envelope.row for key in keys.values() if key in self._registers]
        last_stamp = max(row[REGISTER_KEY_BYTES:] for row in rows)
        for kind, key in keys.items():
            self._dropped[key] = key + last_stamp, now_s + DROPPED_S
            if self._registers.pop(key, None) is not None:
                self._versions.drop(key)
                self._changed(author, kind, None)

    def _dropped_row(self, key: bytes) -> bytes:
        return self._dropped.get(key, (b"", 0.0))[0]

    def _forget_dropped(self, now_s: float) -> None:
        while self._dropped:
            oldest = next(iter(self._dropped))
            if len(self._dropped) <= DROPPED_KEYS_KEPT and now_s < self._dropped[oldest][1]:
                return
            del self._dropped[oldest]

    def _rise_above(self, incarnation: int, now_s: float) -> None:
        self._incarnation = incarnation + 1
        self._incarnation_jumps += 1
        if self._incarnation_jumps > ANSWERED_AT_ONCE:
            return
        for kind, body in list(self._said.items()):
            self.publish(kind, body, now_s)

    def _hold(self, register: Register) -> None:
        envelope = register.envelope
        self._registers[envelope.key] = register
        self._versions.put(envelope.row)
        self._changed(PeerId(envelope.notice.author), envelope.notice.kind, register.body)

    def _changed(self, author: PeerId, kind: str, body: Message | None) -> None:
        for heed in self._heeding:
            heed(author, kind, body)

    # --- what is held -----------------------------------------------------------------------------------------

    def get(self, author: PeerId, kind: str) -> Notice | None:
        """The newest notice held of ``author`` on ``kind``."""
        register = self._registers.get(register_key(author, kind))
        return register.envelope.notice if register is not None else None

    def verified(self, packed: bytes, body_type: type[Body]) -> tuple[PeerId, Body] | None:
        """Author and body of a notice that need not be the newest of its kind; None unless all of it is sound."""
        try:
            envelope = open_notice(packed)
            body = read_notice(envelope).body if envelope.notice.kind in NOTICE_BODIES else None
        except MalformedMessage:
            return None
        notice = envelope.notice
        author = PeerId(notice.author)
        if not isinstance(body, body_type):
            return None
        if not self._signer.verify(author, PURPOSE, claim_of(self._run, notice), notice.signature):
            return None
        return author, body

    def packed(self, author: PeerId, kind: str) -> bytes | None:
        """The same as it travels."""
        register = self._registers.get(register_key(author, kind))
        return register.envelope.packed if register is not None else None

    def body_of(self, author: PeerId, kind: str, body_type: type[Body]) -> Body | None:
        """The decoded body of the newest notice of ``author`` on ``kind``."""
        register = self._registers.get(register_key(author, kind))
        if register is None:
            return None
        assert isinstance(register.body, body_type)
        return register.body

    def __len__(self) -> int:
        """Registers held."""
        return len(self._registers)

    def authors(self) -> list[PeerId]:
        """Everyone with a notice in the table, sorted; ourselves included once we have said something."""
        return sorted({PeerId(register.envelope.notice.author) for register in self._registers.values()})

    def count_authors(self) -> int:
        """How many ``authors`` there are."""
        ours = (register_key(self._signer.peer, kind) for kind in NOTICE_BODIES)
        return len(self._heard_s) + any(key in self._registers for key in ours)

    def on_change(self, heed: Listener) -> None:
        """Have ``heed`` called whenever a register has changed, and at once for each that is held.

        It must neither block nor publish.
        """
        self._heeding.append(heed)
        for register in list(self._registers.values()):
            heed(PeerId(register.envelope.notice.author), register.envelope.notice.kind, register.body)

    def on_answer(self, callback: Callable[[float], None]) -> None:
        """Have ``callback(now_s)`` called whenever a notice of ours comes that we did not write, newer than our own."""
        self._on_answer.append(callback)

    def statistics(self) -> TableStatistics:
        """Counts and sizes now."""
        return TableStatistics(
            authors=self.count_authors(),
            notices=len(self._registers),
            bytes_held=sum(len(register.envelope.packed) for register in self._registers.values()),
            incarnation_jumps=self._incarnation_jumps,
        )

    # --- reconciling with another table -----------------------------------------------------------------------

    def versions(self) -> bytes:
        """Key and stamp of every register, ascending by key: what Versions carries."""
        return self._versions.to_bytes()

    def compare(self, registers: bytes) -> Difference:
        """What differs from a table of these ``versions``. Raises MalformedMessage unless whole and ascending."""
        rows = [row for (row,) in _ROW.iter_unpack(whole(registers, ROW_BYTES))]
        theirs = set(rows)
        if len(theirs) < len(rows) or rows != sorted(rows):
            raise MalformedMessage("versions not sorted, or named twice")
        ours = self._versions.rows
        # Most rows are equal, and drop out here. What is left is looked at one by one.
        we_hold = {row[:REGISTER_KEY_BYTES]: row for row in sorted(ours - theirs)}
        they_hold = {row[:REGISTER_KEY_BYTES]: row for row in sorted(theirs - ours)}
        return Difference(
            missing=self.held(key for key, row in we_hold.items() if they_hold.get(key, b"") < row),
            wanted=[
                key
                for key, row in they_hold.items()
                if max(we_hold.get(key, b""), self._refused.get(key, b""), self._dropped_row(key)) < row
            ],
        )

    def held(self, keys: Iterable[bytes]) -> list[bytes]:
        """The notices of these keys as they travel, as far as they are held."""
        registers = (self._registers.get(key) for key in keys)
        return [register.envelope.packed for register in registers if register is not None]


class _Versions:
    """The rows of the registers, kept in the order and the form in which they travel.

    Tables of thousands are compared many times a second, and few of their registers change in between.
    """

    def __init__(self) -> None:
        self.rows: set[bytes] = set()
        """In no order, for comparing."""
        self._sorted: list[bytes] = []
        """The same ascending, which is by key: a row begins with it."""

    def put(self, row: bytes) -> None:
        """Add a register, or replace its stamp."""
        key = row[:REGISTER_KEY_BYTES]
        at = bisect_left(self._sorted, key)
        if at < len(self._sorted) and self._sorted[at].startswith(key):
            self.rows.remove(self._sorted[at])
            self._sorted[at] = row
        else:
            self._sorted.insert(at, row)
        self.rows.add(row)

    def drop(self, key: bytes) -> None:
        """Remove a register that is held."""
        self.rows.remove(self._sorted.pop(bisect_left(self._sorted, key)))

    def to_bytes(self) -> bytes:
        """All rows, ascending by key."""
        return b"".join(self._sorted)
