"""The messages of one-byte mode: signed, hash-chained batches of probes, and the protocols that replicate them."""

from typing import Annotated

import msgspec
from msgspec import Meta

from gossamer.gossip.messages import Count, GossipMessage, Hash, PeerText, Signature
from gossamer.p2p.transport import ProtocolName

LOG_PROTOCOL = ProtocolName("/gossamer/log/1")
LOG_SYNC_PROTOCOL = ProtocolName("/gossamer/log-sync/1")

PROBES_PER_BATCH_MAX = 4096
Probes = Annotated[bytes, Meta(min_length=1, max_length=PROBES_PER_BATCH_MAX)]
"""One byte per probe (``training.one_byte.byte_code``), in sequence order."""

PACKED_BATCH_BYTES_MAX = PROBES_PER_BATCH_MAX + 512


# --- one-byte mode: probe logs ---------------------------------------------------------------------------


class FirstBatch(GossipMessage, frozen=True):
    """The first batch of a log, which is identified by author and incarnation. Probes are numbered from 0.

    Signed for the purpose ``gossamer/batch/1``, over the canonical bytes of a FirstBatchClaim. The BLAKE3
    digest of those bytes is the batch's name.
    """

    author: PeerText
    incarnation: Annotated[int, Meta(ge=0, le=2**63 - 1)]
    """Random. An author that has no durable head opens a new log instead of forking its old one."""
    clock: Count
    """Number of probes that the author had applied when it made these."""
    probes: Probes = msgspec.field(name="records")
    signature: Signature


class NextBatch(GossipMessage, frozen=True):
    """The batch after ``previous``, by the same author. Signed over a NextBatchClaim."""

    previous: Hash
    clock: Count
    probes: Probes = msgspec.field(name="records")
    signature: Signature


class FirstBatchClaim(GossipMessage, frozen=True):
    """The signed and hashed payload of a FirstBatch."""

    run: Hash
    author: PeerText
    incarnation: Annotated[int, Meta(ge=0, le=2**63 - 1)]
    clock: Count
    probes: Probes = msgspec.field(name="records")


class NextBatchClaim(GossipMessage, frozen=True):
    """The signed and hashed payload of a NextBatch."""

    run: Hash
    previous: Hash
    clock: Count
    probes: Probes = msgspec.field(name="records")


PackedBatch = Annotated[bytes, Meta(min_length=1, max_length=PACKED_BATCH_BYTES_MAX)]
"""The canonical bytes of a FirstBatch or NextBatch, which are forwarded unchanged."""

LOG_NAME_BYTES = 16
BATCHES_PER_MESSAGE_MAX = 1024
LOGS_MAX = 1 << 14
"""Limit on the logs ever opened in a run, so that a version vector fits in one message."""

LogName = Annotated[bytes, Meta(min_length=LOG_NAME_BYTES, max_length=LOG_NAME_BYTES)]
LogNames = Annotated[bytes, Meta(min_length=LOG_NAME_BYTES, max_length=64 * LOG_NAME_BYTES)]
"""One or more log names, concatenated."""


class Push(GossipMessage, frozen=True):
    """Batches that were new to the sender, in order within each log. Sent on a long-lived stream."""

    batches: Annotated[list[PackedBatch], Meta(min_length=1, max_length=BATCHES_PER_MESSAGE_MAX)]


class Prune(GossipMessage, frozen=True, tag="Quiet"):
    """A request to stop pushing these logs, because the sender receives them sooner from another peer."""

    logs: LogNames


class Graft(GossipMessage, frozen=True, tag="Loud"):
    """A request to resume pushing these logs."""

    logs: LogNames


class Compare(GossipMessage, frozen=True):
    """The sender holds more than it has pushed. The receiver should sync unless it knows this vector digest."""

    digest: Hash


class WantHeads(GossipMessage, frozen=True):
    """A request for the version vector. ``digest`` is that of the requester's own vector."""

    digest: Hash


HEAD_ROW_BYTES = LOG_NAME_BYTES + 8 + 32 + 1


class Heads(GossipMessage, frozen=True):
    """A version vector, or empty if its BLAKE3 digest equals the one in the request.

    There is one row per log, in ascending order. A row holds the log's name, its batch count (8 bytes, big-endian), the
    hash of its last batch (zeros if there is none), and 1 if the log is forked there or else 0.
    """

    rows: Annotated[bytes, Meta(max_length=LOGS_MAX * HEAD_ROW_BYTES)]


class WantBatches(GossipMessage, frozen=True):
    """A request for the batches of a log after the newest one in ``names``, or for all if none of those is held."""

    log: LogName
    names: Annotated[list[Hash], Meta(max_length=64)]


class Batches(GossipMessage, frozen=True):
    """The requested batches in order, as many as fit. For a forked log, the last two are the proof."""

    batches: Annotated[list[PackedBatch], Meta(max_length=BATCHES_PER_MESSAGE_MAX)]


class SettledLog(GossipMessage, frozen=True):
    """The part of one log that a snapshot covers: ``number`` batches with ``end`` probes in total.

    ``clock`` and ``name`` are those of the last batch, and are needed to validate the next one.
    """

    author: PeerText
    incarnation: Annotated[int, Meta(ge=0, le=2**63 - 1)]
    number: Annotated[int, Meta(ge=1, le=2**53)]
    end: Count
    clock: Count
    name: Hash


class Settlement(GossipMessage, frozen=True):
    """The probes that a snapshot covers: one entry per included log, sorted by author and incarnation."""

    logs: Annotated[list[SettledLog], Meta(max_length=LOGS_MAX)]
