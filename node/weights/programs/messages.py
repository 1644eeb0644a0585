"""The messages with which a member passes the state of its program to another."""

from gossamer.gossip.messages import BlobRef, Count, GossipMessage
from gossamer.p2p.transport import ProtocolName

PROGRAM_STATE_PROTOCOL = ProtocolName("/gossamer/program-state/1")


# --- program state: what merges do not carry in a custom run ---------------------------------------------------


class WantProgramState(GossipMessage, frozen=True):
    """A request for the state of a member's program that merges do not carry."""


class ProgramStateOffer(GossipMessage, frozen=True):
    """The state that the member's program has last stored, and its step at that time."""

    blob: BlobRef
    step: Count
