"""The effects that the I/O-free ``gossip.merge.proposer`` returns and ``gossip.merge.merger`` executes."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass

from gossamer.gossip.merge.messages import (
    Ballot,
    CommittedRecord,
    MergeAccept,
    MergeCall,
    MergePlan,
    MergeRecord,
    PrefetchResults,
    SignedContribution,
)
from gossamer.p2p.transport import PeerId


@dataclass(frozen=True, slots=True)
class Ask:
    """Send ``request`` to ``peer``. The reply or failure is reported back with ``stage``."""

    peer: PeerId
    request: MergeCall | MergePlan | PrefetchResults | MergeAccept
    stage: int


@dataclass(frozen=True, slots=True)
class Wait:
    """Report the deadline of ``stage`` after ``seconds``."""

    stage: int
    seconds: float


@dataclass(frozen=True, slots=True)
class Recompute:
    """Sum ``partition`` locally, because its owners disagree."""

    piece: int
    contributors: tuple[SignedContribution, ...]


@dataclass(frozen=True, slots=True)
class Inspect:
    """Fetch and validate the results of ``record`` before it is proposed."""

    record: MergeRecord


@dataclass(frozen=True, slots=True)
class Suspect:
    """Lower the reputation of a peer that broke a rule."""

    peer: PeerId
    code: str
    what: str


@dataclass(frozen=True, slots=True)
class Concluded:
    """The round is decided."""

    committed: CommittedRecord


@dataclass(frozen=True, slots=True)
class Failed:
    """The attempt failed. ``nack_ballot`` is the highest ballot that it lost to, if any."""

    why: str
    outbid: Ballot | None


Effect = Ask | Wait | Recompute | Inspect | Suspect | Concluded | Failed


@dataclass(frozen=True, slots=True, eq=False)
class Presence:
    """The proposer's view of which members are alive."""

    alive: Collection[PeerId]
    absent: Collection[PeerId]
    """Roster members that the proposal leaves out of the electorate."""
    select_absent: Callable[[Collection[PeerId]], Collection[PeerId]]
    """Selects the members that are not waited for: they have departed, or have been silent for long."""
