"""The messages with which two members exchange weights between merges."""

import msgspec

from gossamer.gossip.messages import BlobRef, Count, GossipMessage, Hash, Signature
from gossamer.p2p.transport import ProtocolName

SNAPSHOT_PROTOCOL = ProtocolName("/gossamer/snapshot/1")
PAIR_PROTOCOL = ProtocolName("/gossamer/pair/1")


# --- snapshots: one fragment of a member's live weights --------------------------------------------------------


class WantSnapshot(GossipMessage, frozen=True):
    """A request for a fresh snapshot of one fragment of a member's live weights."""

    fragment: Count


class Snapshot(GossipMessage, frozen=True):
    """A reference to a snapshot. The blob stays available to the requester until its next request."""

    blob: BlobRef = msgspec.field(name="shard")


# --- pairs: a joint outer step of two members ------------------------------------------------------------------


class PairOffer(GossipMessage, frozen=True):
    """A request to pair up. Answered by PairAccept or PairBusy."""

    blob: BlobRef = msgspec.field(name="shard")
    """The sender's weights at the start and at the end of its inner steps."""


class PairAccept(GossipMessage, frozen=True):
    """The member agrees, offers its own weights, and starts to fetch the requester's."""

    blob: BlobRef = msgspec.field(name="shard")


class PairBusy(GossipMessage, frozen=True):
    """The member is pairing with another peer, or has only just done so."""


class PairClaim(GossipMessage, frozen=True):
    """The signed payload of a receipt."""

    run: Hash
    offered: BlobRef = msgspec.field(name="brought")
    """The author's blob."""
    held: BlobRef
    """The partner's blob."""


class PairReceipt(GossipMessage, frozen=True):
    """Confirms that the author holds the partner's blob and will step once it has the partner's receipt.

    Answered by that receipt. Signed for the purpose ``gossamer/pair-receipt/1``, over a PairClaim.
    """

    claim: PairClaim
    signature: Signature


PairRequest = PairOffer | PairReceipt
PairReply = PairAccept | PairBusy | PairReceipt
