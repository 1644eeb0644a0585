"""Messages of the blob transfer protocols."""

from typing import Annotated

import msgspec
from msgspec import Meta

from gossamer.gossip.messages import BLOB_BYTES_MAX, BlobRef, Count, GossipMessage, Hash
from gossamer.p2p.transport import ProtocolName

BLOB_PROTOCOL = ProtocolName("/gossamer/shard/1")

RANGE_PROTOCOL = ProtocolName("/gossamer/shard-part/1")
"""Range requests, for relayed connections with a data limit. Nodes that do not support it send whole chunks."""

PUSH_PROTOCOL = ProtocolName("/gossamer/blob-push/1")
"""Small blobs sent without a request. It is served only in runs with the adaptive schedule."""

DELAY_PROTOCOL = ProtocolName("/gossamer/delay/1")
"""Probes with which a sender measures the queue on its uplink."""

REQUEST_BYTES_MAX = 1024
MANIFEST_BYTES_MAX = 320 << 10
"""Fits the hashes of the largest blob."""
RANGE_BYTES_MAX = 64 << 10

CHUNK_BYTES = 1 << 20
"""Part of the format, not a tunable limit: another chunk size would change the roots of blobs."""
COALESCED_CHUNKS_MAX = 4

PUSH_BLOBS_MAX = 64
PUSH_BYTES_MAX = CHUNK_BYTES
PUSH_HEADER_BYTES_MAX = 8 << 10


# --- blobs: fetched by content address, in chunks ------------------------------------------------------------


class WantManifest(GossipMessage, frozen=True, tag="WantOutline"):
    """Request the manifest of a blob."""

    blob: BlobRef = msgspec.field(name="shard")


class Manifest(GossipMessage, frozen=True, tag="Outline"):
    """A blob's size and the BLAKE3 digest of each chunk. The manifest's own digest is the blob's root."""

    size: Annotated[int, Meta(ge=1, le=BLOB_BYTES_MAX)]
    chunks: Annotated[list[Hash], Meta(max_length=BLOB_BYTES_MAX // CHUNK_BYTES)]


class WantChunk(GossipMessage, frozen=True):
    """Request one chunk. The reply is a ChunkFollows frame, followed by the raw bytes."""

    blob: BlobRef = msgspec.field(name="shard")
    index: Count


class WantRange(GossipMessage, frozen=True, tag="WantPart"):
    """Request up to ``size`` bytes of a chunk, starting at ``offset``. The reply has the same form as for a chunk."""

    blob: BlobRef = msgspec.field(name="shard")
    index: Count
    offset: Annotated[int, Meta(ge=0, le=(1 << 20) - 1)]
    size: Annotated[int, Meta(ge=1, le=1 << 16)]


class ChunkFollows(GossipMessage, frozen=True):
    """``size`` raw bytes follow on the stream, outside any frame."""

    size: Annotated[int, Meta(ge=1, le=1 << 20)]


class ChunksFollow(GossipMessage, frozen=True):
    """A single reply to ``count`` requests for consecutive chunks. Their raw bytes follow on the stream."""

    count: Annotated[int, Meta(ge=2, le=COALESCED_CHUNKS_MAX)]


class BlobsFollow(GossipMessage, frozen=True):
    """A push: the raw bytes of these blobs, at most 1 MiB in all, follow on the stream. Answered by Noted."""

    blobs: Annotated[list[BlobRef], Meta(min_length=1, max_length=PUSH_BLOBS_MAX)]


class NotHeld(GossipMessage, frozen=True):
    """This node does not hold the requested blob."""
