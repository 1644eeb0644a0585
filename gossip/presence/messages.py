"""Messages of the presence protocol."""

from typing import Annotated

from msgspec import Meta

from gossamer.gossip.messages import GossipMessage, Hash, Label
from gossamer.gossip.presence.names import NAME_CHARS_MAX
from gossamer.p2p.transport import ProtocolName

PRESENCE_PROTOCOL = ProtocolName("/gossamer/roster/1")

DOWNLOADING, LOADING, READY = "downloading", "loading", "ready"


# --- presence: display names and the start of training --------------------------------------------------------


class WantPresence(GossipMessage, frozen=True):
    """Ask a connected peer for its Presence. ``proof`` shows that the asker knows the run id, without revealing it."""

    proof: Hash


class Presence(GossipMessage, frozen=True, kw_only=True):
    """A peer's display name, its startup stage, and whether it waits for more members before it trains."""

    name: Annotated[str, Meta(max_length=NAME_CHARS_MAX)]
    stage: Label
    """DOWNLOADING, LOADING or READY."""
    wait_for: Annotated[int, Meta(ge=0, le=1024)] | None
    """The number of members that the peer waits for: 0 if it does not wait, None if it does not know yet."""
    inherited: bool
    """True if ``wait_for`` was adopted from another peer."""
    started: bool
