"""Notices as they travel: opened, read, and what is said of them. Pure functions.

A simulation of a thousand members has each notice worked out once for all of them (``netsim.world.shared_work``),
so what is made here depends on nothing but its arguments and is never changed.
"""

from __future__ import annotations

import functools
from dataclasses import dataclass
from enum import StrEnum

from blake3 import blake3

from gossamer.common.cbor import decode, encode
from gossamer.common.errors import MalformedMessage
from gossamer.gossip.membership.messages import (
    NOTICE_BODIES,
    NOTICE_BODY_BYTES_MAX,
    PACKED_NOTICE_BYTES_MAX,
    REGISTER_KEY_BYTES,
    Notice,
    NoticeClaim,
)
from gossamer.gossip.messages import Message
from gossamer.p2p.transport import PeerId

KEYS_REMEMBERED = 1 << 14
"""Registers whose keys need not be worked out again: more than a table holds."""


class Verdict(StrEnum):
    """What became of an offered notice."""

    ACCEPTED = "accepted"
    KNOWN = "known"
    """Not newer than what is held: a duplicate or a replay, both normal between honest peers."""
    UNKNOWN_KIND = "unknown-kind"
    OVERSIZED = "oversized"
    SIGNATURE = "signature"
    MALFORMED = "malformed"
    TABLE_FULL = "table-full"

    @property
    def blames_sender(self) -> bool:
        """Whether no honest peer could have passed the notice on: each checks before it holds."""
        return self in (Verdict.OVERSIZED, Verdict.SIGNATURE, Verdict.MALFORMED)


@dataclass(frozen=True, slots=True)
class Envelope:
    """A notice as it travels, and where it belongs."""

    packed: bytes
    notice: Notice
    key: bytes
    row: bytes
    """As Versions has it: key and stamp."""


@dataclass(frozen=True, slots=True)
class Register:
    envelope: Envelope
    body: Message


def parse_keys(want: bytes) -> list[bytes]:
    """The keys that Swap wants. Raises MalformedMessage unless they are whole."""
    whole(want, REGISTER_KEY_BYTES)
    return [want[at : at + REGISTER_KEY_BYTES] for at in range(0, len(want), REGISTER_KEY_BYTES)]


def whole(data: bytes, unit_bytes: int) -> bytes:
    if len(data) % unit_bytes:
        raise MalformedMessage(f"{len(data)} bytes of what takes {unit_bytes} each")
    return data


@functools.lru_cache(maxsize=KEYS_REMEMBERED)
def register_key(author: PeerId, kind: str) -> bytes:
    return blake3(f"{author}\0{kind}".encode()).digest(length=REGISTER_KEY_BYTES)


# Everything below depends on nothing but its arguments and gives what is never changed: a simulation of a thousand
# members has each notice worked out once for all of them (netsim.sharing).


def open_notice(packed: bytes) -> Envelope:
    """Raises MalformedMessage."""
    notice = decode(packed, Notice, bytes_max=PACKED_NOTICE_BYTES_MAX)
    key = register_key(PeerId(notice.author), notice.kind)
    numbers = notice.incarnation.to_bytes(8, "big") + notice.sequence.to_bytes(8, "big")
    return Envelope(packed, notice, key, key + numbers + notice.signature[:8])


def claim_of(run: bytes, notice: Notice) -> bytes:
    """What the signature of ``notice`` covers."""
    return encode(
        NoticeClaim(
            run=run,
            author=notice.author,
            kind=notice.kind,
            incarnation=notice.incarnation,
            sequence=notice.sequence,
            body=notice.body,
        )
    )


def read_notice(envelope: Envelope) -> Register:
    """Raises MalformedMessage unless the body is one of its kind."""
    notice = envelope.notice
    body_type = NOTICE_BODIES[notice.kind]
    return Register(envelope, decode(notice.body, body_type, bytes_max=NOTICE_BODY_BYTES_MAX))
