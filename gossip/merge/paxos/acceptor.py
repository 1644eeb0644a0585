"""The Paxos acceptor for one round, as pure functions.

Safety rests on two rules (Lamport, "Paxos Made Simple", 2001, section 2.2): after a promise the acceptor
rejects every lower ballot, and a promise reports the record that the acceptor has already accepted.

Each function returns a new state and a reply. The state must be on disk *before* the reply is sent. Before calling
``accept``, ``gossip.merge.rounds.member`` checks that the record is valid and may replace a previously accepted one.
"""

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from gossamer.common.errors import CallRefused
from gossamer.gossip.merge.messages import AcceptedRecord, Ballot, Nack
from gossamer.gossip.messages import GossipMessage, Hash

ATTEMPT_JUMP_MAX = 1 << 20
"""How far a ballot may be ahead of the last promised one. This stops a peer from exhausting the attempt numbers."""


class AcceptorState(GossipMessage, frozen=True, kw_only=True):
    """The acceptor's durable state for the round after ``parent``. Every round starts with no promise."""

    parent: Hash
    promised: Ballot | None = None
    accepted: AcceptedRecord | None = None
    point: int | UnsetType = UNSET
    """The furthest merge point of the promised calls."""

    @property
    def agreed_point(self) -> int:
        """The furthest point for which this acceptor has promised or accepted.

        The run's progress falls when fast members leave. A record for such a point may be binding by then, so refusing
        it would block the round until the others get that far.
        """
        return max(self.point or 0, self.accepted.record.point if self.accepted else 0)


def promise(
    state: AcceptorState, ballot: Ballot, point: int = 0
) -> tuple[AcceptorState, AcceptedRecord | Nack | None]:
    """Promise ``ballot`` and reply with the record accepted so far, or nack it if a higher ballot is promised.

    The same ballot may be promised again, because a proposer repeats its call. Raises CallRefused.
    """
    if state.promised is not None and ballot < state.promised:
        return state, Nack(ballot=state.promised)
    check_attempt(state, ballot)
    return replace(state, promised=ballot, point=max(point, state.agreed_point)), state.accepted


def check_attempt(state: AcceptorState, ballot: Ballot) -> None:
    """Raise CallRefused if ``ballot`` is so far ahead that later proposers could run out of attempt numbers."""
    attempts = state.promised.attempt if state.promised is not None else 0
    if ballot.attempt > attempts + ATTEMPT_JUMP_MAX:
        raise CallRefused("ballot", f"attempt {ballot.attempt} is too far ahead of {attempts}")


def accept(state: AcceptorState, proposal: AcceptedRecord) -> tuple[AcceptorState, Nack | None]:
    """Accept ``proposal`` and reply with None, or nack it if a higher ballot is promised.

    Raises CallRefused for a second record under the same ballot, which no honest proposer sends.
    """
    if state.promised is not None and proposal.ballot < state.promised:
        return state, Nack(ballot=state.promised)
    accepted = state.accepted
    if accepted is not None and accepted.ballot == proposal.ballot and accepted.record != proposal.record:
        raise CallRefused("equivocation", "a second record under one ballot")
    return replace(state, promised=proposal.ballot, accepted=proposal), None
