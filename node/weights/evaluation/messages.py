"""The messages with which members that hold out the same data compare their best merges."""

from typing import Annotated

from msgspec import Meta

from gossamer.gossip.messages import BlobRef, Count, Digest, GossipMessage, Hash, Label
from gossamer.p2p.transport import ProtocolName

BEST_MERGE_PROTOCOL = ProtocolName("/gossamer/best-merge/1")


# --- best merge: members with the same held-out data keep the same one -----------------------------------------


class WantBestMerge(GossipMessage, frozen=True):
    """A request for a member's best merge. It is refused unless both have the same held-out sample."""

    sample: Hash
    """The BLAKE3 digest of the sample's digest in hex and the caller's peer id, which no other caller can use."""
    chosen: Digest
    """The weights hash of the caller's best merge if that is clearly better than its latest, or else empty."""


class OfferedMerge(GossipMessage, frozen=True):
    """A member's best merge."""

    height: Count
    record: Hash
    weights: Hash
    """The hash of its global weights."""
    loss: Annotated[float, Meta(ge=0, le=1000)]
    """Its loss on the sample, as its first holder measured it."""
    precision: Label
    """The dtype of the member's frozen base model, or empty."""
    is_clear: bool
    """True if it is clearly better than the latest merge that the member has measured."""
    step: Count
    tokens: Count


class BestMergeOffer(GossipMessage, frozen=True):
    """The answer to `WantBestMerge`."""

    merge: OfferedMerge | None
    is_considering: bool
    """True if the member has yet to decide on the merge that the caller has chosen."""


class WantBestWeights(GossipMessage, frozen=True):
    """A request for the `BlobRef` of the safetensors file of the member's best merge."""

    weights: Hash


class BestWeights(GossipMessage, frozen=True):
    """The answer to `WantBestWeights`."""

    blob: BlobRef


class WantMergeSeen(GossipMessage, frozen=True):
    """A request for the merge that a member has adopted at this height."""

    height: Count


class MergeSeen(GossipMessage, frozen=True):
    """The answer to `WantMergeSeen`."""

    fingerprint: Digest
    """The first 16 bytes of the BLAKE3 digest of the record's hash and the weights hash. Empty if it is unknown."""
