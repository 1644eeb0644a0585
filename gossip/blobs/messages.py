"""Messages by which shards are fetched."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from gossamer.gossip.messages import Count, Hash, Message, ShardRef
from gossamer.p2p.transport import ProtocolName

SHARD_PROTOCOL = ProtocolName("/gossamer/shard/1")

PARTS_PROTOCOL = ProtocolName("/gossamer/shard-part/1")
"""For those whose connection is cut after little; nodes that do not know it send whole chunks."""

REQUEST_BYTES_MAX = 1024
OUTLINE_BYTES_MAX = 64 << 10
PART_BYTES_MAX = 64 << 10

CHUNK_BYTES = 1 << 20
"""Shards are cut every CHUNK_BYTES. Part of the format, not a limit: another value gives other roots."""
RUN_CHUNKS_MAX = 4
"""Consecutive chunks that may be sent as one."""


# --- shards: pulled by content, in chunks --------------------------------------------------------------------


class WantOutline(Message, frozen=True):
    """Ask for the chunk hashes of a shard."""

    shard: ShardRef


class Outline(Message, frozen=True):
    """A shard's size and the BLAKE3 digest of each of its chunks; its own digest is the shard's root."""

    size: Annotated[int, Meta(ge=1, le=1 << 30)]
    chunks: Annotated[list[Hash], Meta(max_length=1024)]


class WantChunk(Message, frozen=True):
    """Ask for one chunk; the reply is a ChunkFollows frame and then that many raw bytes."""

    shard: ShardRef
    index: Count


class WantPart(Message, frozen=True):
    """Ask for up to ``size`` bytes of a chunk, from ``offset`` on; the reply is as for a chunk."""

    shard: ShardRef
    index: Count
    offset: Annotated[int, Meta(ge=0, le=(1 << 20) - 1)]
    size: Annotated[int, Meta(ge=1, le=1 << 16)]


class ChunkFollows(Message, frozen=True):
    """``size`` raw bytes follow on the stream, outside any frame."""

    size: Annotated[int, Meta(ge=1, le=1 << 20)]


class ChunksFollow(Message, frozen=True):
    """The one reply to ``count`` requests for consecutive chunks, whose raw bytes follow on the stream."""

    count: Annotated[int, Meta(ge=2, le=RUN_CHUNKS_MAX)]


class NotHeld(Message, frozen=True):
    """This node does not hold the shard, or no longer."""
