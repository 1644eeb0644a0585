"""Notices, which are signed registers, what they say, and how two tables of them are compared."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from gossamer.gossip.messages import (
    Address,
    Count,
    Digest,
    Hash,
    Label,
    Message,
    PeerText,
    ShardRef,
    Signature,
)
from gossamer.p2p.transport import ProtocolName

SYNC_PROTOCOL = ProtocolName("/gossamer/sync/1")
Kind = Annotated[str, Meta(min_length=1, max_length=16)]
"""The name of a register; NOTICE_BODIES lists those in use."""

NOTICE_BODY_BYTES_MAX = 12 << 10
NoticeBody = Annotated[bytes, Meta(max_length=NOTICE_BODY_BYTES_MAX)]


# --- notices: signed last-writer-wins registers ---------------------------------------------------------------


class Notice(Message, frozen=True):
    """The newest word of ``author`` on ``kind``; ordered by (incarnation, sequence); signed over all of it.

    The signature's purpose is ``gossamer/notice/1`` and its payload the canonical bytes of a NoticeClaim.
    """

    author: PeerText
    kind: Kind
    incarnation: Count
    sequence: Count
    body: NoticeBody
    signature: Signature


class NoticeClaim(Message, frozen=True):
    """What a notice's signature covers: the notice itself without the signature, and the run it belongs to."""

    run: Hash
    author: PeerText
    kind: Kind
    incarnation: Count
    sequence: Count
    body: NoticeBody


class Heartbeat(Message, frozen=True):
    """Body of kind ``heartbeat``: a member is here, where it can be reached, and how far it is."""

    addresses: Annotated[list[Address], Meta(max_length=8)]
    agent: Label
    step: Count
    """Inner steps taken since the run began."""
    steps_total: Count
    """Inner steps this member will take before the final merge."""
    steps_per_s: Annotated[float, Meta(ge=0, le=1e9)]
    tokens: Count
    loss: Annotated[float, Meta(ge=0, le=1e9)]
    """Smoothed training loss in nats per byte; 0 before the first step since the node was started."""
    head: Hash
    """The last merge record this member holds as committed."""
    head_height: Count
    head_participants: Count
    """Participants accumulated over the whole branch: which branch wins when two meet."""
    leaving: bool
    """A goodbye: the member is shutting down on purpose."""
    records: Count
    """One-byte mode: records that count here. Gossip mode: the height of the member's departure, or 0."""
    vector: Digest
    """The digest of the version vector (Heads) that goes with ``records``; empty in gossip mode."""
    state: Digest
    """The state hash at that vector; empty where it was not worked out."""


class RecordSnapshot(Message, frozen=True):
    """The state that some records come to."""

    records: Count
    settlement: ShardRef
    """The canonical bytes of a Settlement: which records."""
    state: ShardRef
    """All states, sorted by tensor name, int32 little-endian."""


class SnapshotVote(Message, frozen=True):
    """Body of kind ``snapshot``: this member has come to that snapshot by itself."""

    snapshot: RecordSnapshot
    certificate: ShardRef | None
    """The canonical bytes of the Certificate of the latest snapshot that it relies on."""


PACKED_NOTICE_BYTES_MAX = 16 << 10
PackedNotice = Annotated[bytes, Meta(max_length=PACKED_NOTICE_BYTES_MAX)]
"""The canonical bytes of a Notice: they are passed on as they came."""


class Certificate(Message, frozen=True):
    """Votes for one snapshot, by different members: as many as the run asks for."""

    votes: Annotated[list[PackedNotice], Meta(max_length=1024)]


NOTICE_BODIES: dict[str, type[Message]] = {"heartbeat": Heartbeat, "snapshot": SnapshotVote}
"""Every kind of notice and the message its body holds; other kinds are refused."""


REGISTER_KEY_BYTES = 16
REGISTER_STAMP_BYTES = 24


class Versions(Message, frozen=True):
    """Open a reconciliation; this is what my table holds: of each register its key and its stamp, ascending by key.

    A key is the first 16 bytes of the BLAKE3 digest of ``author || 0x00 || kind``. A stamp is the incarnation and the
    sequence number, each 8 bytes big-endian, and the first 8 bytes of the signature: the greater one wins, so even an
    author that signs two notices under one number leaves every table equal.
    """

    registers: Annotated[bytes, Meta(max_length=8192 * (REGISTER_KEY_BYTES + REGISTER_STAMP_BYTES))]


class Swap(Message, frozen=True):
    """Here is what you lack; send me the registers of these keys in return, unless there are none."""

    notices: Annotated[list[PackedNotice], Meta(max_length=256)]
    want: Annotated[bytes, Meta(max_length=256 * REGISTER_KEY_BYTES)]


class Notices(Message, frozen=True):
    """The notices that were asked for, as far as they are held and fit."""

    notices: Annotated[list[PackedNotice], Meta(max_length=256)]
