"""Decode signed registers and derive their keys and signed payloads.

The simulator computes these functions once per register and shares the results among all nodes
(``netsim.world.shared_work``). They must therefore be pure, and their results must never be modified.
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
"""The size of the key cache. It exceeds the number of registers in a full table."""


class Verdict(StrEnum):
    ACCEPTED = "accepted"
    KNOWN = "known"
    """Not newer than the stored version. Duplicates and replays are normal between honest peers."""
    UNKNOWN_KIND = "unknown-kind"
    OVERSIZED = "oversized"
    SIGNATURE = "signature"
    MALFORMED = "malformed"
    TABLE_FULL = "table-full"

    @property
    def blames_sender(self) -> bool:
        """True if an honest peer would not have forwarded the register, since each peer validates before storing."""
        return self in (Verdict.OVERSIZED, Verdict.SIGNATURE, Verdict.MALFORMED)


@dataclass(frozen=True, slots=True)
class Envelope:
    """A signed register with its encoded bytes and its table key."""

    packed: bytes
    notice: Notice
    key: bytes
    row: bytes
    """The key followed by the stamp, as in a Versions message."""


@dataclass(frozen=True, slots=True)
class Register:
    envelope: Envelope
    body: Message


def parse_keys(want: bytes) -> list[bytes]:
    """Split ``Swap.want`` into keys. Raises MalformedMessage if the last key is incomplete."""
    whole(want, REGISTER_KEY_BYTES)
    return [want[at : at + REGISTER_KEY_BYTES] for at in range(0, len(want), REGISTER_KEY_BYTES)]


def whole(data: bytes, unit_bytes: int) -> bytes:
    if len(data) % unit_bytes:
        raise MalformedMessage(f"{len(data)} bytes of what takes {unit_bytes} each")
    return data


@functools.lru_cache(maxsize=KEYS_REMEMBERED)
def register_key(author: PeerId, kind: str) -> bytes:
    return blake3(f"{author}\0{kind}".encode()).digest(length=REGISTER_KEY_BYTES)


def open_notice(packed: bytes) -> Envelope:
    """Decode a register without its body. Raises MalformedMessage."""
    notice = decode(packed, Notice, bytes_max=PACKED_NOTICE_BYTES_MAX)
    key = register_key(PeerId(notice.author), notice.kind)
    numbers = notice.incarnation.to_bytes(8, "big") + notice.sequence.to_bytes(8, "big")
    return Envelope(packed, notice, key, key + numbers + notice.signature[:8])


def claim_of(run: bytes, notice: Notice) -> bytes:
    """Return the bytes that a register's signature covers."""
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
    """Decode a register's body. Raises MalformedMessage if it does not match the register's kind."""
    notice = envelope.notice
    body_type = NOTICE_BODIES[notice.kind]
    return Register(envelope, decode(notice.body, body_type, bytes_max=NOTICE_BODY_BYTES_MAX))
