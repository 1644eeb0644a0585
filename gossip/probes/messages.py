"""Messages of one-byte mode: what peers learned, as signed batches that are chained by their hashes."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from gossamer.gossip.messages import Count, Hash, Message, PeerText, Signature
from gossamer.p2p.transport import ProtocolName

LOG_PROTOCOL = ProtocolName("/gossamer/log/1")
LOG_SYNC_PROTOCOL = ProtocolName("/gossamer/log-sync/1")


# --- records: one-byte mode, what peers learned as signed, hash-chained batches -----------------------------------


RECORDS_PER_BATCH_MAX = 4096
Records = Annotated[bytes, Meta(min_length=1, max_length=RECORDS_PER_BATCH_MAX)]
"""One byte each (``training.one_byte.byte_code``), in the order of their sequence numbers."""

PACKED_BATCH_BYTES_MAX = RECORDS_PER_BATCH_MAX + 512


class FirstBatch(Message, frozen=True):
    """Opens a log: its author's, in this incarnation of it. Records have sequence numbers from 0 on.

    The signature's purpose is ``gossamer/batch/1`` and its payload the canonical bytes of a FirstBatchClaim, whose
    BLAKE3 digest is the name of the batch.
    """

    author: PeerText
    incarnation: Annotated[int, Meta(ge=0, le=2**63 - 1)]
    """Random: an author without its own synced head opens another log, and never forks one."""
    clock: Count
    """Records that the author had applied when it made the last of these."""
    records: Records
    signature: Signature


class NextBatch(Message, frozen=True):
    """Goes on where ``previous`` ended, by the same author; the payload of its signature is a NextBatchClaim."""

    previous: Hash
    clock: Count
    records: Records
    signature: Signature


class FirstBatchClaim(Message, frozen=True):
    """What the signature of a FirstBatch covers, and what it is named by."""

    run: Hash
    author: PeerText
    incarnation: Annotated[int, Meta(ge=0, le=2**63 - 1)]
    clock: Count
    records: Records


class NextBatchClaim(Message, frozen=True):
    """What the signature of a NextBatch covers, and what it is named by."""

    run: Hash
    previous: Hash
    clock: Count
    records: Records


PackedBatch = Annotated[bytes, Meta(min_length=1, max_length=PACKED_BATCH_BYTES_MAX)]
"""The canonical bytes of a FirstBatch or a NextBatch: they are passed on as they came."""

LOG_NAME_BYTES = 16
BATCHES_PER_MESSAGE_MAX = 1024
LOGS_MAX = 1 << 14
"""Logs ever opened in a run: their heads fit into one message."""

LogName = Annotated[bytes, Meta(min_length=LOG_NAME_BYTES, max_length=LOG_NAME_BYTES)]
LogNames = Annotated[bytes, Meta(min_length=LOG_NAME_BYTES, max_length=64 * LOG_NAME_BYTES)]
"""One or more, one after the other."""


class Push(Message, frozen=True):
    """Batches that are news to the sender, each after the one before it in its log. Travels on a stream that stays."""

    batches: Annotated[list[PackedBatch], Meta(min_length=1, max_length=BATCHES_PER_MESSAGE_MAX)]


class Prune(Message, frozen=True, tag="Quiet"):
    """Others bring me these logs sooner: do not push them to me any more."""

    logs: LogNames


class Graft(Message, frozen=True, tag="Loud"):
    """Push these logs to me again."""

    logs: LogNames


class Compare(Message, frozen=True):
    """I have heard more than what I pushed: ask me, unless you know a version vector of this digest."""

    digest: Hash


class WantHeads(Message, frozen=True):
    """Ask how far each log goes; ``digest`` is that of the asker's own answer."""

    digest: Hash


HEAD_ROW_BYTES = LOG_NAME_BYTES + 8 + 32 + 1


class Heads(Message, frozen=True):
    """A version vector, or nothing if its BLAKE3 digest is the one that was named.

    A row for each log, ascending: its name; its batches, 8 bytes big-endian; the name of the last one, zeros when
    there is none; 1 if the log is forked there, else 0.
    """

    rows: Annotated[bytes, Meta(max_length=LOGS_MAX * HEAD_ROW_BYTES)]


class WantBatches(Message, frozen=True):
    """Ask for what goes on, in one log, from the last batch of it among ``names``; for all of it if none is held."""

    log: LogName
    names: Annotated[list[Hash], Meta(max_length=64)]


class Batches(Message, frozen=True):
    """What was asked for, in order, as much as fits. Where the log is forked, the proof comes last: two batches."""

    batches: Annotated[list[PackedBatch], Meta(max_length=BATCHES_PER_MESSAGE_MAX)]


class SettledLog(Message, frozen=True):
    """One log, as far as a snapshot holds it: batches and records up to its last batch, and what the next one needs."""

    author: PeerText
    incarnation: Annotated[int, Meta(ge=0, le=2**63 - 1)]
    number: Annotated[int, Meta(ge=1, le=2**53)]
    end: Count
    clock: Count
    """Of the last batch."""
    name: Hash


class Settlement(Message, frozen=True):
    """Which records a snapshot holds: every log of which it holds any, ascending by author and incarnation."""

    logs: Annotated[list[SettledLog], Meta(max_length=LOGS_MAX)]
