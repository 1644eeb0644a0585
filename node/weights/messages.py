"""The messages with which two members exchange weights between merges."""

from __future__ import annotations

from gossamer.gossip.messages import Count, Hash, Message, ShardRef, Signature
from gossamer.p2p.transport import ProtocolName

SNAPSHOT_PROTOCOL = ProtocolName("/gossamer/snapshot/1")
PAIR_PROTOCOL = ProtocolName("/gossamer/pair/1")


# --- snapshots: one fragment of a member's live weights --------------------------------------------------------


class WantSnapshot(Message, frozen=True):
    """A request for a fresh snapshot of one fragment of a member's live weights."""

    fragment: Count


class Snapshot(Message, frozen=True):
    """A reference to a snapshot. The blob stays available to the requester until its next request."""

    shard: ShardRef


# --- pairs: a joint outer step of two members ------------------------------------------------------------------


class PairOffer(Message, frozen=True):
    """A request to pair up. Answered by PairAccept or PairBusy."""

    shard: ShardRef
    """The sender's weights at the start and at the end of its inner steps."""


class PairAccept(Message, frozen=True):
    """The member agrees, offers its own weights, and starts to fetch the requester's."""

    shard: ShardRef


class PairBusy(Message, frozen=True):
    """The member is pairing with another peer, or has only just done so."""


class PairClaim(Message, frozen=True):
    """The signed payload of a receipt."""

    run: Hash
    brought: ShardRef
    """The author's blob."""
    held: ShardRef
    """The partner's blob."""


class PairReceipt(Message, frozen=True):
    """Confirms that the author holds the partner's blob and will step once it has the partner's receipt.

    Answered by that receipt. Signed for the purpose ``gossamer/pair-receipt/1``, over a PairClaim.
    """

    claim: PairClaim
    signature: Signature


PairRequest = PairOffer | PairReceipt
PairReply = PairAccept | PairBusy | PairReceipt
