"""Signed registers, their bodies, and the messages of the anti-entropy protocol."""

from typing import Annotated

import msgspec
from msgspec import UNSET, Meta, UnsetType

from gossamer.gossip.messages import (
    BLOCKED_MAX,
    Address,
    BlobRef,
    Count,
    Digest,
    GossipMessage,
    Hash,
    Label,
    PeerText,
    Signature,
)
from gossamer.p2p.transport import ProtocolName

SYNC_PROTOCOL = ProtocolName("/gossamer/sync/1")
RegisterKind = Annotated[str, Meta(min_length=1, max_length=16)]
"""The name of a register. REGISTER_BODIES lists the kinds in use."""

FINISH_IN_S_MAX = 366 * 86400.0
MERGE_INTERVAL_S_MAX = 86_400
RESULTS_VOTED_MAX = 64
"""The most results that a RollbackVote in a heartbeat may list."""
MERGES_VOTED_MAX = 4
REGISTER_BODY_BYTES_MAX = 12 << 10
RegisterBody = Annotated[bytes, Meta(max_length=REGISTER_BODY_BYTES_MAX)]


# --- signed last-writer-wins registers ------------------------------------------------------------------------


class SignedRegister(GossipMessage, frozen=True, tag="Notice"):
    """One version of the register ``kind`` of ``author``. Versions are ordered by (incarnation, sequence).

    The signature's purpose is ``gossamer/notice/1``, and its payload is a canonically encoded RegisterClaim.
    """

    author: PeerText
    kind: RegisterKind
    incarnation: Count
    sequence: Count
    body: RegisterBody
    signature: Signature


class RegisterClaim(GossipMessage, frozen=True, tag="NoticeClaim"):
    """The payload of a register's signature: all other fields of the register, and the run id."""

    run: Hash
    author: PeerText
    kind: RegisterKind
    incarnation: Count
    sequence: Count
    body: RegisterBody


class MergePace(GossipMessage, frozen=True):
    """How often a member can merge under the adaptive schedule."""

    interval_s: Annotated[float, Meta(ge=0, le=MERGE_INTERVAL_S_MAX)]
    """The shortest interval between merges that the member's uplink and data budget allow."""
    steps_skipped: Count
    """Steps to add to ``step`` for the member's progress, because it joined late or is slower than the others."""
    uplink_bytes_per_s: Count | UnsetType = UNSET
    """The rate that it allows for merges. Only in runs with seeders, and once it is known."""


class DataClaim(GossipMessage, frozen=True):
    """What a member reports about its training data, so that members with the same data can divide it."""

    digest: Hash
    """A hash of the data, keyed with the run id."""
    sequences: Annotated[int, Meta(ge=1, le=2**40)]
    read: Count
    """The number of sequences that this member has read."""
    positions: Annotated[list[Count], Meta(max_length=128)]
    """For each stripe of the data, the number of sequences that its holders are known to have read from it."""


class ProgramData(GossipMessage, frozen=True):
    """What a member reports about its program's data, so that members with the same data can divide its epochs."""

    digest: Hash
    """A hash of the data and the program's length, keyed with the run id."""
    steps_per_s: Annotated[float, Meta(ge=0, le=1e9)]
    """The speed to which its share of the steps is proportional; 0 until it is measured."""


class RollbackVote(GossipMessage, frozen=True):
    """The merge at ``height`` with its ``results``, as a node stores it. Heartbeats count only a DigestVote."""

    height: Annotated[int, Meta(ge=1, le=2**53)]
    results: Annotated[tuple[BlobRef, ...], Meta(min_length=1, max_length=1024)]
    after: Count
    """The height of the last rollback that the voter knows. The vote lapses with the next one."""


class NamedMerge(GossipMessage, frozen=True):
    """The merge at ``height``, whose results have this digest."""

    height: Annotated[int, Meta(ge=1, le=2**53)]
    results: Hash


class DigestVote(GossipMessage, frozen=True):
    """A vote to return to any one of these ``merges``."""

    merges: Annotated[tuple[NamedMerge, ...], Meta(min_length=1, max_length=MERGES_VOTED_MAX)]
    after: Count
    """As in RollbackVote."""


class Votes(GossipMessage, frozen=True, kw_only=True):
    """A member's votes in a run with ``merge.robust``."""

    blocked: Annotated[
        list[Annotated[bytes, Meta(min_length=16, max_length=16)]], Meta(max_length=BLOCKED_MAX)
    ]
    """The peers that it blocks, each as the first 16 bytes of the BLAKE3 of its id."""
    rollback: RollbackVote | DigestVote | None
    """The rollback that the member's operator asks for."""
    repair: DigestVote | UnsetType = UNSET
    """The last good merges, while the member measures a loss spike."""


class Heartbeat(GossipMessage, frozen=True, kw_only=True):
    """Body of kind ``heartbeat``: a member's liveness, addresses and training progress."""

    addresses: Annotated[list[Address], Meta(max_length=8)]
    agent: Label
    """The program, its version and the kind of its device, as in ``gossamer/0.8.0 (RTX 4090)``. It is only shown."""
    step: Count
    """Inner steps taken since the run began."""
    steps_total: Count
    """Inner steps this member will take before the final merge."""
    steps_per_s: Annotated[float, Meta(ge=0, le=1e9)]
    tokens: Count
    loss: Annotated[float, Meta(ge=-1e9, le=1e9)]
    """Smoothed training loss; 0 before the first step since the node was started, and with ``[privacy]``.

    Negative only in a custom run.
    """
    head: Hash
    """The hash of the member's latest committed merge record."""
    head_height: Count
    head_participants: Count
    """The total number of participants over the whole branch, which decides between competing branches."""
    leaving: bool
    """True if the member is shutting down gracefully."""
    probes_or_departure: Count = msgspec.field(name="records")
    """Read and write this and ``stop_or_idle`` through ``node.peers.heartbeat_fields.Signals``."""
    vector: Digest
    """The digest of the version vector of the applied probes. Empty in gossip mode."""
    state: Digest
    """The state hash at that version vector, if it was computed. In gossip mode, see ``states``."""
    data: DataClaim | UnsetType = UNSET
    """Present only in runs that set ``train.sampling``."""
    pace: MergePace | UnsetType = UNSET
    """Present only under the adaptive schedule."""
    stop_or_idle: bool | UnsetType = msgspec.field(default=UNSET, name="wants_stop")
    """Present only with ``train.patience`` or in a custom run."""
    votes: Votes | UnsetType = UNSET
    """Present only with ``merge.robust``, and only while the member votes for something."""
    finish: bool | UnsetType = UNSET
    """Present only while the member's operator asks to end the run now."""
    finish_in_s: Annotated[float, Meta(gt=0, le=FINISH_IN_S_MAX)] | UnsetType = UNSET
    """The time until the end that the member asks for."""
    fingerprint: Hash | UnsetType = UNSET
    """Similar for programs that train on the same batches. Present only in a custom run."""
    program_data: ProgramData | UnsetType = UNSET
    """Present only in a custom run."""
    epsilon: Annotated[float, Meta(ge=0, le=1e6)] | UnsetType = UNSET
    """The privacy budget that the member's records have spent. Present only in a run with ``[privacy]``."""


def _check_snapshot_blobs(*blobs: BlobRef | None) -> None:
    if any(blob is not None and blob.size > 1 << 30 for blob in blobs):
        raise ValueError("a blob of a snapshot is larger than 1 GiB")


class ProbeSnapshot(GossipMessage, frozen=True, tag="RecordSnapshot"):
    """The state that results from applying a set of probes."""

    probes: Count = msgspec.field(name="records")
    settlement: BlobRef
    """A canonically encoded Settlement, which identifies the probes."""
    state: BlobRef
    """All states, sorted by tensor name, int32 little-endian."""

    def __post_init__(self) -> None:
        _check_snapshot_blobs(self.settlement, self.state)


class SnapshotVote(GossipMessage, frozen=True):
    """Body of kind ``snapshot``: the member has computed this snapshot independently."""

    snapshot: ProbeSnapshot
    certificate: BlobRef | None
    """The canonically encoded certificate of the latest snapshot that the member relies on."""

    def __post_init__(self) -> None:
        _check_snapshot_blobs(self.certificate)


PACKED_REGISTER_BYTES_MAX = 16 << 10
PackedRegister = Annotated[bytes, Meta(max_length=PACKED_REGISTER_BYTES_MAX)]
"""A canonically encoded register. Peers forward these bytes unchanged."""


class Certificate(GossipMessage, frozen=True):
    """Votes for one snapshot from as many distinct members as the run requires."""

    votes: Annotated[list[PackedRegister], Meta(max_length=1024)]


REGISTER_BODIES: dict[str, type[GossipMessage]] = {"heartbeat": Heartbeat, "snapshot": SnapshotVote}
"""The body type of each register kind. Other kinds are rejected."""


REGISTER_KEY_BYTES = 16
REGISTER_STAMP_BYTES = 24


class Versions(GossipMessage, frozen=True):
    """Opens a sync by listing the key and stamp of every register in the sender's table, in ascending key order.

    A key is the first 16 bytes of the BLAKE3 digest of ``author || 0x00 || kind``. A stamp is the incarnation
    and the sequence number, each 8 bytes big-endian, and the first 8 bytes of the signature. The greater
    stamp wins, so tables converge even if an author signs two versions with the same numbers.
    """

    registers: Annotated[bytes, Meta(max_length=8192 * (REGISTER_KEY_BYTES + REGISTER_STAMP_BYTES))]


class Swap(GossipMessage, frozen=True):
    """The reply to Versions: the registers that the initiator lacks, and the keys of those wanted in return."""

    registers: Annotated[list[PackedRegister], Meta(max_length=256)] = msgspec.field(name="notices")
    want: Annotated[bytes, Meta(max_length=256 * REGISTER_KEY_BYTES)]


class Registers(GossipMessage, frozen=True, tag="Notices"):
    """The requested registers, limited to those that the sender holds and that fit in the frame."""

    registers: Annotated[list[PackedRegister], Meta(max_length=256)] = msgspec.field(name="notices")
