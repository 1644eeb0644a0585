"""The decisions that a steward can sign. They have no floats, which would make every merge record slower to encode."""

from typing import Annotated

from msgspec import UNSET, Meta, UnsetType

from gossamer.gossip.messages import BLOCKED_MAX, Count, GossipMessage, Hash, PeerText, Repairs, Signature
from gossamer.p2p.transport import ProtocolName

DECISIONS_PROTOCOL = ProtocolName("/gossamer/decisions/1")
APPOINTMENTS_MAX = 16
NOTICE_CHARS_MAX = 280


# --- stewards' decisions --------------------------------------------------------------------------------------


class Appoint(GossipMessage, frozen=True):
    """Makes ``peer`` a steward for the rest of the run."""

    peer: PeerText


class BlockPeers(GossipMessage, frozen=True):
    """All peers that are blocked from the run."""

    peers: Annotated[tuple[PeerText, ...], Meta(max_length=BLOCKED_MAX)]


class EndRun(GossipMessage, frozen=True):
    """Ends the run ``in_ms`` after the decision. Null withdraws an earlier end."""

    in_ms: Count | None
    by_patience: bool = False
    """True if the steward's held-out loss is the reason."""


class RollBack(GossipMessage, frozen=True, kw_only=True):
    """Returns the run to the merge at ``height`` and ``point``, whose results have this digest."""

    height: Annotated[int, Meta(ge=1, le=2**53)]
    point: Count
    results: Hash
    repairs: Repairs | UnsetType = UNSET
    """If it repairs a loss spike, the number of the run's repairs including this one."""


class CancelRollBack(GossipMessage, frozen=True):
    """Withdraws the rollback with this ``number``. It is of the same kind as RollBack."""

    number: Count


class LimitPace(GossipMessage, frozen=True):
    """The highest merge point that the run may have reached at the time of the decision, and how fast that rises."""

    point: Count
    points_per_day: Count


class UsePlan(GossipMessage, frozen=True, kw_only=True):
    """Gives the rest of the run another plan. Of several, the one with the highest rank holds."""

    rank: Count
    plan: Hash
    """The hash of the plan's canonical spec."""
    step: Count
    point: Count
    """The step and the merge point at which the plan begins."""
    steps: Annotated[int, Meta(ge=1, le=2**53)]
    points: Annotated[int, Meta(ge=1, le=2**53)]
    """Those at which it ends."""


class ChangePlan(GossipMessage, frozen=True):
    """From versions 0.8 and 0.9: names the run in which this one goes on. The highest rank and spec hash holds."""

    rank: Count
    spec: Annotated[bytes, Meta(max_length=64 << 10)]
    """The successor's canonical spec."""


class HoldMerges(GossipMessage, frozen=True):
    """From versions 0.8 and 0.9, whose stored decisions may have it. It has no effect."""


class Notice(GossipMessage, frozen=True):
    """A line for all members to read. An empty one withdraws the last."""

    text: Annotated[str, Meta(max_length=NOTICE_CHARS_MAX)]


OfOneRun = RollBack | CancelRollBack | LimitPace | UsePlan | HoldMerges
"""These concern merges, so they end with a ``ChangePlan``. The others are signed for the first run, and last."""
Choice = Appoint | BlockPeers | EndRun | ChangePlan | Notice | OfOneRun
Announcement = HoldMerges | ChangePlan | Notice
"""No record holds these."""
OfFounder = Announcement | UsePlan | RollBack | CancelRollBack
"""The founder of a run without stewards may sign these."""


class Decision(GossipMessage, frozen=True):
    """A steward's choice, signed for the purpose ``gossamer/decision/1`` over a DecisionClaim."""

    steward: PeerText
    number: Count
    """Of two decisions of one kind, the one with the higher number holds."""
    at_ms: Count
    """The time on the steward's clock, since the Unix epoch."""
    choice: Choice
    signature: Signature


class DecisionClaim(GossipMessage, frozen=True):
    """The payload of a decision's signature: all other fields of the decision, and the run id."""

    run: Hash
    steward: PeerText
    number: Count
    at_ms: Count
    choice: Choice


DecisionList = Annotated[tuple[Decision, ...], Meta(max_length=APPOINTMENTS_MAX + 8)]
"""The appointments, and one decision of each other kind."""


class KnownDecisions(GossipMessage, frozen=True, kw_only=True):
    """The decisions in force, as far as the sender knows. Answered by KnownDecisions."""

    decisions: DecisionList
    run: Hash | UnsetType = UNSET
    """The sender's run, unless that is the first. It may be earlier or later than the receiver's."""
    plan: Annotated[bytes, Meta(max_length=64 << 10)] | UnsetType = UNSET
    """The canonical spec that the ``UsePlan`` names, if the sender has it."""
