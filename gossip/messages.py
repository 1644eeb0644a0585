"""The base class of all gossip messages, and the field types that several protocols share.

The bounds in a message's annotations are enforced during decoding. Signatures, freshness and quorums are
checked by the code that handles the message.
"""

from typing import Annotated

from msgspec import Meta

from gossamer.common.cbor import WireMessage

Hash = Annotated[bytes, Meta(min_length=32, max_length=32)]
"""A BLAKE3-256 digest."""
Digest = Annotated[bytes, Meta(max_length=32)]
"""A BLAKE3-256 digest, or empty."""
Signature = Annotated[bytes, Meta(min_length=64, max_length=64)]
PeerText = Annotated[str, Meta(min_length=40, max_length=64)]
Address = Annotated[str, Meta(min_length=1, max_length=256)]
Count = Annotated[int, Meta(ge=0, le=2**53)]
Label = Annotated[str, Meta(max_length=64)]

BLOB_BYTES_MAX = 1 << 33
"""Fits the largest model in fp32."""
REPAIRS_MAX = 3
"""The most loss spikes that a run repairs by itself."""
Repairs = Annotated[int, Meta(ge=1, le=REPAIRS_MAX)]
BLOCKED_MAX = 128
"""The most peers that a node blocks. Its heartbeat lists them."""


class GossipMessage(WireMessage, frozen=True):
    """Base of all messages."""


# --- used by several protocols ---------------------------------------------------------------------------


class BlobRef(GossipMessage, frozen=True, tag="ShardRef"):
    """A blob's content address: the BLAKE3 digest of its canonically encoded manifest, and its size in bytes."""

    root: Hash
    size: Annotated[int, Meta(ge=1, le=BLOB_BYTES_MAX)]


class Ack(GossipMessage, frozen=True, tag="Noted"):
    """Acknowledges a request."""
