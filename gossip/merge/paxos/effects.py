"""The effects that the I/O-free ``proposer`` returns and ``gossip.merge.rounds.attempt`` executes."""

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
    WrongSum,
)
from gossamer.p2p.transport import PeerId


@dataclass(frozen=True, slots=True)
class SendRequest:
    """Send ``request`` to ``peer``. The reply or failure is reported back with ``stage``."""

    peer: PeerId
    request: MergeCall | MergePlan | PrefetchResults | MergeAccept
    stage: int


@dataclass(frozen=True, slots=True)
class StartTimer:
    """Report the deadline of ``stage`` after ``seconds``."""

    stage: int
    seconds: float


@dataclass(frozen=True, slots=True)
class AwaitStragglers:
    """Most owners have answered in ``stage``. Report each of ``peers`` that takes much longer as late."""

    stage: int
    peers: tuple[PeerId, ...]
    model_bytes: int


@dataclass(frozen=True, slots=True)
class RecomputeSum:
    """Sum ``partition`` locally, because its owners disagree."""

    partition: int
    contributors: tuple[SignedContribution, ...]


@dataclass(frozen=True, slots=True)
class InspectResults:
    """Fetch and validate the results of ``record`` before it is proposed."""

    record: MergeRecord


@dataclass(frozen=True, slots=True)
class ReportPeer:
    peer: PeerId
    code: str
    what: str


@dataclass(frozen=True, slots=True)
class PublishEvidence:
    evidence: WrongSum


@dataclass(frozen=True, slots=True)
class AssistantsFailed:
    """The plan is repeated without assistants. ``peers`` are those at fault, as far as that is known."""

    peers: frozenset[PeerId]
    has_lied: bool = False


@dataclass(frozen=True, slots=True)
class RoundDecided:
    committed: CommittedRecord


@dataclass(frozen=True, slots=True)
class AttemptFailed:
    """The attempt failed. ``nack_ballot`` is the highest ballot that it lost to, if any."""

    why: str
    nack_ballot: Ballot | None
    is_routine: bool = False
    """True if there was merely nothing to merge. A member that is unable to contribute reports that itself."""


ProposerEffect = (
    SendRequest
    | StartTimer
    | AwaitStragglers
    | RecomputeSum
    | InspectResults
    | ReportPeer
    | PublishEvidence
    | AssistantsFailed
    | RoundDecided
    | AttemptFailed
)
