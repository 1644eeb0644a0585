"""Decode signed registers and derive their keys and signed payloads.

The simulator computes these functions once per register and shares the results among all nodes
(``netsim.world.shared_work``). They must therefore be pure, and their results must never be modified.
"""

import functools
from enum import StrEnum

from blake3 import blake3
from msgspec import Struct
from msgspec.structs import asdict

from gossamer.common.cbor import decode, encode
from gossamer.common.errors import MalformedMessage
from gossamer.gossip.membership.messages import (
    PACKED_REGISTER_BYTES_MAX,
    REGISTER_BODIES,
    REGISTER_BODY_BYTES_MAX,
    REGISTER_KEY_BYTES,
    RegisterClaim,
    SignedRegister,
)
from gossamer.gossip.messages import GossipMessage
from gossamer.p2p.transport import PeerId

KEY_CACHE_SIZE = 1 << 14  # Exceeds the number of registers in a full table.


class OfferResult(StrEnum):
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
        return self in (OfferResult.OVERSIZED, OfferResult.SIGNATURE, OfferResult.MALFORMED)


class Envelope(Struct, frozen=True):
    packed: bytes
    register: SignedRegister
    key: bytes
    row: bytes
    """The key followed by the stamp, as in a Versions message."""


class RegisterEntry(Struct, frozen=True):
    envelope: Envelope
    body: GossipMessage


def parse_keys(want: bytes) -> list[bytes]:
    """Split ``Swap.want`` into keys. Raises MalformedMessage if the last key is incomplete."""
    check_length(want, REGISTER_KEY_BYTES)
    return [want[at : at + REGISTER_KEY_BYTES] for at in range(0, len(want), REGISTER_KEY_BYTES)]


def check_length(data: bytes, unit_bytes: int) -> bytes:
    if len(data) % unit_bytes:
        raise MalformedMessage(f"{len(data)} bytes are not a multiple of {unit_bytes}")
    return data


@functools.lru_cache(maxsize=KEY_CACHE_SIZE)
def register_key(author: PeerId, kind: str) -> bytes:
    return blake3(f"{author}\0{kind}".encode()).digest(length=REGISTER_KEY_BYTES)


def decode_envelope(packed: bytes) -> Envelope:
    """Decode a register without its body. Raises MalformedMessage."""
    register = decode(packed, SignedRegister, bytes_max=PACKED_REGISTER_BYTES_MAX)
    key = register_key(PeerId(register.author), register.kind)
    numbers = register.incarnation.to_bytes(8, "big") + register.sequence.to_bytes(8, "big")
    return Envelope(packed, register, key, key + numbers + register.signature[:8])


def signed_payload(run: bytes, register: SignedRegister) -> bytes:
    """Return the bytes that a register's signature covers."""
    fields = asdict(register)
    del fields["signature"]
    return encode(RegisterClaim(run=run, **fields))


def decode_entry(envelope: Envelope) -> RegisterEntry:
    """Decode a register's body. Raises MalformedMessage if it does not match the register's kind."""
    register = envelope.register
    body_type = REGISTER_BODIES[register.kind]
    return RegisterEntry(envelope, decode(register.body, body_type, bytes_max=REGISTER_BODY_BYTES_MAX))
