"""The interface between a node and its pace. ``fixed`` and ``adaptive`` implement it."""

from typing import Protocol

from gossamer.gossip.membership.messages import Heartbeat
from gossamer.gossip.merge.host import Participation
from gossamer.gossip.merge.merger import Merger
from gossamer.node.status import MergeReport, PaceStatus
from gossamer.node.weights.pacing.shares import SharePace
from gossamer.p2p.transport import PeerId

IDLE_WAIT_S = 2.0
"""A node that has taken all its steps keeps training if the final merge is further away than this."""


class AdoptedMerges(Protocol):
    """The merges that this node has adopted and reported."""

    last: MergeReport | None
    last_s: float | None

    def tokens_since_head(self) -> int:
        """Return the tokens that no merge has covered yet, or 0 if the live weights are not based on the head."""

    def is_settled(self) -> bool:
        """Return whether no merge is in progress, and the head has been adopted and reported."""

    def serves_catch_up(self, interval_s: float) -> bool:
        """Return whether a member that is behind is downloading earlier merges from this node."""


class Pace(Participation, Protocol):
    shares: SharePace
    """Only the adaptive pace waits for shares."""

    @property
    def alone_until_s(self) -> float | None:
        """When this node stops waiting for members that it knows of but cannot see; None if it is not waiting."""

    @property
    def pauses_between_steps(self) -> bool:
        """True if ``before_slice`` may wait before every step, so that a trainer must not run ahead."""

    @property
    def problem(self) -> str:
        """Says if this node's traffic limits do not let it follow the run."""

    async def run(self, merger: Merger, merges: AdoptedMerges) -> None:
        """Request each merge when it is due, until cancelled."""

    def use_plan(self) -> None:
        """Follow the node's spec and schedule, which have changed."""

    def is_near(self, point: int, proposer: PeerId) -> bool:
        """Return whether the run has progressed far enough for ``proposer`` to call the merge at ``point``."""

    def keeps_training(self) -> bool:
        """Return whether this node, having taken all its steps, should take more until the final merge."""

    async def before_slice(self, merger: Merger) -> None:
        """Set the learning-rate schedule for the next slice of inner steps, and wait until it may begin."""

    def heartbeat(self, beat: Heartbeat) -> Heartbeat:
        """Return ``beat`` with what the other members need to know about this node's pace."""

    def usual_interval_s(self) -> float:
        """Return the time between merges while no member is catching up, or 0 if it is unknown."""

    def short_decay_s(self) -> float:
        """Return the deadline of a plain ``gossamer finish``, or 0 if this pace follows none."""

    def status(self) -> PaceStatus | None: ...
