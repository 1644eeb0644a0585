"""What all messages have in common: their base, and the fields that several of them have.

Each protocol has its messages in a module of its own, in the folder of the code that speaks it. A struct's bytes are
its canonical CBOR (``common.cbor``); bounds written there are checked while decoding, so code that holds a message
holds one within its bounds. Meaning (signatures, freshness, quorum) is checked by the parts that use the messages.
``docs/PROTOCOL.md`` has a table of all, which ``eference.protocol`` makes.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from gossamer.common.cbor import WireMessage

Hash = Annotated[bytes, Meta(min_length=32, max_length=32)]
"""A BLAKE3-256 digest."""
Digest = Annotated[bytes, Meta(max_length=32)]
"""A BLAKE3-256 digest, or nothing."""
Signature = Annotated[bytes, Meta(min_length=64, max_length=64)]
PeerText = Annotated[str, Meta(min_length=40, max_length=64)]
Address = Annotated[str, Meta(min_length=1, max_length=256)]
Count = Annotated[int, Meta(ge=0, le=2**53)]
Label = Annotated[str, Meta(max_length=64)]


class Message(WireMessage, frozen=True):
    """Base of all messages."""


# --- of several protocols --------------------------------------------------------------------------------------------


class ShardRef(Message, frozen=True):
    """A shard by content: its size in bytes, and the BLAKE3 digest of the canonical bytes of its Outline."""

    root: Hash
    size: Annotated[int, Meta(ge=1, le=1 << 30)]


class Noted(Message, frozen=True):
    """Received."""
