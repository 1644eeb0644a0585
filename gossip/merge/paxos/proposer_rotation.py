"""Proposer rotation: which member proposes next, and when. It does no I/O; times are passed in, in seconds.

Attempt k belongs to the k-th live member in the round's ranking, wrapping around. The first proposes at once
and each further one a turn later, so a dead proposer costs about a second and live proposers rarely duel.
This affects only liveness: Paxos is safe whatever the timing.

A proposer that keeps calling and never finishes would block all merges. So every turn has a hard limit, and
members that have let turns expire rank behind those that have not. On slow links an honest turn may expire too. The
next proposer then gets more time, and its plan reuses what has been transferred.
"""

import math
import random
from collections import Counter
from collections.abc import Callable, Collection, Sequence

from gossamer.common.limits import Limits
from gossamer.gossip.merge.messages import Ballot
from gossamer.gossip.merge.paxos.acceptor import ATTEMPT_JUMP_MAX
from gossamer.gossip.merge.rules.record import MergeRound, ranking
from gossamer.gossip.merge.timeouts import MergeTimeouts
from gossamer.p2p.transport import PeerId

TURN_LIMIT_FACTOR = 4.0
"""The hard limit of a turn, as a multiple of the timeout for a silent proposer."""
TURNS_ADDED_MAX = 8
"""Each expired turn of a round lengthens the next one, up to this multiple."""
BEHIND_S = 60.0
"""How long a member that cannot validate results yet lets the others propose first."""
CALL_GAP_SHARE = 0.25
"""Minimum time between a proposer's ballots, as a share of a turn. After a failure it waits at least twice this."""


class ProposerRotation:
    """Tracks the merge that this node wants and the ballots that it has seen in the current round."""

    def __init__(self, *, local: PeerId, timeouts: MergeTimeouts, limits: Limits, rng: random.Random) -> None:
        self._local = local
        self._timeouts = timeouts
        self._limits = limits
        self._rng = rng
        self._due_point: int | None = None
        self._this_round_only = False
        self.is_unscheduled = False
        self._wanted_s = math.inf
        """When this node began to want a merge."""
        self._highest: Ballot | None = None
        """The highest ballot seen in this round."""
        self._round_began_s = self._turn_began_s = 0.0
        self._timed_out_turns = 0
        """Turns that have expired in this round."""
        self._proposer_heard_s = 0.0
        self._proposer_lost_s: float | None = None
        self._expired_turns: Counter[str] = Counter()
        """Turns that each proposer has let expire since it last decided a round."""
        self._own_objected_s = -math.inf
        """When an attempt of this node last failed on an objection, in this round."""
        self._own_objections = 0
        self.model_bytes = 0
        """Size of a contribution, which determines how much time a proposer gets."""
        self._failed: Ballot | None = None
        """This node's last ballot that has failed in this round."""
        self._failures = 0
        self._retry_s = 0.0
        self._preempts_from_s = 0.0
        self.began_s: float | None = None
        """When this node first heard of the merge in progress."""

    def due(self, point: int, round_: MergeRound, now_s: float, *, this_round_only: bool = False) -> bool:
        """Note that the scheduled merge for ``point`` is due. Return False if that was already known.

        With ``this_round_only``, a merge for an earlier point fulfills the request too.
        """
        if point <= max(round_.point, self._due_point or 0):
            return False
        self._due_point, self._this_round_only = point, this_round_only
        self.want(now_s)
        return True

    def want_unscheduled(self, now_s: float) -> None:
        self.is_unscheduled = True
        self.want(now_s)

    def reconsider(self, round_: MergeRound, is_near: Callable[[int], bool]) -> None:
        """Give up the point of a request for this round only if it is no longer near. A merge is still wanted.

        A node that was cut off may have run ahead of the others, who would refuse its calls forever.
        """
        if self._this_round_only and self._due_point is not None and not is_near(self._due_point):
            self._due_point = round_.point

    def point(self, round_: MergeRound) -> int:
        return max(self._due_point or 0, round_.point)

    def called(self, now_s: float) -> None:
        """Note that some member has begun a merge."""
        if self.began_s is None:
            self.began_s = now_s

    def decided(self, round_: MergeRound, proposer: str, now_s: float) -> None:
        """Reset for ``round_`` after a ballot of ``proposer`` decided the previous round."""
        self._expired_turns.pop(proposer, None)
        self._timeouts.decided(None if self._highest is None else now_s - self._round_began_s)
        self._highest = self._failed = self._proposer_lost_s = None
        self._failures = self._timed_out_turns = self._own_objections = 0
        self._own_objected_s = -math.inf
        self.is_unscheduled = False
        if self._due_point is not None and (self._this_round_only or self._due_point <= round_.point):
            self._due_point = None
        self._wanted_s = math.inf if self._due_point is None else now_s

    def adopted(self) -> None:
        """Note that the merge was adopted. If the next one is already wanted, it counts as begun."""
        self.began_s = self._wanted_s if self.is_wanted else None

    def forget_call(self, before_s: float) -> None:
        """Forget a merge that this node does not want, and that no member has called since ``before_s``."""
        if not self.is_wanted and self._proposer_heard_s < before_s:
            self.began_s = None

    @property
    def is_wanted(self) -> bool:
        return self._wanted_s < math.inf

    def want(self, now_s: float) -> None:
        """Ask for a turn in this round."""
        self._wanted_s = min(self._wanted_s, now_s)
        self.called(now_s)

    def heard(self, ballot: Ballot, now_s: float) -> None:
        highest = self._highest
        if highest is not None and ballot < highest:
            return
        if highest is None or ballot.proposer != highest.proposer:
            if highest is None:
                self._round_began_s = now_s
            elif self._proposer_lost_s is None and now_s >= self._turn_end_s():
                self._count_expired(highest.proposer)
                self._timed_out_turns += 1
            self._turn_began_s = now_s
        self._highest, self._proposer_heard_s, self._proposer_lost_s = ballot, now_s, None

    def objected(self, proposer: PeerId, now_s: float) -> None:
        """End the turn of a proposer whose record this node objects to, as if it had let the turn expire."""
        if self.lost(proposer, now_s):
            self._count_expired(proposer)

    def met_objection(self, now_s: float) -> None:
        """Let the others propose, because this node's attempt has failed on an objection, which may be its own."""
        self._own_objected_s, self._own_objections = now_s, self._own_objections + 1

    def met_other_turn(self) -> None:
        """Preempt no other proposer during the backoff, because a member has refused that this is this node's turn.

        Two members may each count more expired turns for the other, and would then spoil all of each other's attempts.
        """
        self._preempts_from_s = self._retry_s

    def _count_expired(self, proposer: str) -> None:
        self._expired_turns[proposer] += 1
        if len(self._expired_turns) > self._limits.members_max:
            del self._expired_turns[next(iter(self._expired_turns))]

    def may_call(self, ballot: Ballot, now_s: float) -> bool:
        """Return whether the proposer of ``ballot`` may continue or take its turn now.

        It may not preempt a proposer that has let fewer turns expire. It may also not raise its own ballot so
        quickly that no other member could get in between.
        """
        highest = self._highest
        if highest is None or ballot == highest:
            return True
        if ballot.proposer == highest.proposer:
            return now_s - self._proposer_heard_s >= CALL_GAP_SHARE * self._limits.merge_turn_s
        return (
            self._expired_turns[ballot.proposer] <= self._expired_turns[highest.proposer]
            or highest == self._failed  # Two members could otherwise each defend their own turn.
            or now_s >= self._turn_end_s()
        )

    def has_later_turn_ended(self, ballot: Ballot, now_s: float) -> bool:
        """Return whether a proposer has preempted ``ballot``, and its turn is over too."""
        return self._highest is not None and self._highest > ballot and now_s >= self._turn_end_s()

    def _turn_end_s(self) -> float:
        """Return when the current proposer's turn ends if it is not heard from again."""
        if self._proposer_lost_s is not None:
            return self._proposer_lost_s
        silence_s = self._timeouts.silence_s(self.model_bytes) * min(
            1 + self._timed_out_turns, TURNS_ADDED_MAX
        )
        return min(self._proposer_heard_s + silence_s, self._turn_began_s + TURN_LIMIT_FACTOR * silence_s)

    def lost(self, peer: PeerId, now_s: float) -> bool:
        """Note that ``peer`` died or disconnected. Return whether that ends the current proposer's turn."""
        if self._highest is None or self._highest.proposer != peer or self._proposer_lost_s is not None:
            return False
        self._proposer_lost_s = now_s
        return True

    def failed(self, ballot: Ballot, nack_ballot: Ballot | None, now_s: float) -> None:
        """Back off after this node's attempt failed. ``nack_ballot`` is the ballot that it lost to, if any."""
        if nack_ballot is not None:
            # No acceptor would promise a ballot further ahead, and the sender of the nack may be lying.
            attempt = min(nack_ballot.attempt, ballot.attempt + ATTEMPT_JUMP_MAX - 1)
            nack_ballot = Ballot(attempt=attempt, proposer=nack_ballot.proposer)
        self.heard(nack_ballot or ballot, now_s)
        self._failed, self._failures = ballot, self._failures + 1
        self._retry_s = now_s + self._timeouts.retry_s(self._failures) * self._rng.uniform(1.0, 1.5)

    def retry_soon(self, now_s: float) -> None:
        """Reset the backoff, because the cause of the last failure may be gone."""
        self._failures = 0
        self._retry_s = min(self._retry_s, now_s + self._limits.merge_turn_s)

    def next_ballot(self, promised: Ballot | None) -> Ballot:
        """Return a ballot above every ballot that this node has seen, or has promised even before a restart."""
        attempts = [ballot.attempt for ballot in (self._highest, promised) if ballot is not None]
        return Ballot(attempt=max(attempts, default=-1) + 1, proposer=self._local)

    def turn_s(
        self,
        parent: bytes,
        alive: Collection[PeerId],
        now_s: float,
        *,
        behind: bool = False,
        slow: Collection[PeerId] = (),
    ) -> float:
        """Return when this node should propose: infinity if no merge is wanted, a past time if it is overdue.

        ``alive`` includes this node. ``behind`` is true if it cannot validate the results of a merge yet. The
        ``slow`` members propose last.
        """
        turn_s = self._ranked_turn_s(parent, alive, now_s, behind, slow)
        if not self._own_objections:
            return turn_s
        # An objection to a binding record ends once a majority has proposed it. Members that do not object cannot
        # see that a turn has ended, so they would never get one if a proposer kept trying.
        # Their timeouts may be longer than this node's, so it waits longer each time.
        rotation_s = self._timeouts.silence_s(self.model_bytes) + len(alive) * self._limits.merge_turn_s
        yields_until_s = min(
            self._proposer_heard_s + self._own_objections * rotation_s,
            self._own_objected_s + TURN_LIMIT_FACTOR * rotation_s,
        )
        return max(turn_s, yields_until_s)

    def _ranked_turn_s(
        self, parent: bytes, alive: Collection[PeerId], now_s: float, behind: bool, slow: Collection[PeerId]
    ) -> float:
        highest = self._highest
        delay_s = BEHIND_S if behind and len(alive) > 1 else 0.0
        if not self.is_wanted:
            return math.inf
        if highest is None and self.is_unscheduled:
            return self._wanted_s  # Only this node wants the merge, so no other would propose it.
        if highest is None:
            since_s = self._wanted_s
        elif highest.proposer == self._local:
            return self._retry_s + delay_s
        else:
            if highest.proposer not in alive:
                self.lost(PeerId(highest.proposer), now_s)
            comes_first = self._expired_turns[self._local] < self._expired_turns[highest.proposer]
            preempts_s = max(
                self._wanted_s, self._turn_began_s, min(self._preempts_from_s, self._turn_end_s())
            )
            since_s = preempts_s if comes_first else self._turn_end_s()
        ranked = sorted(ranking(parent, alive), key=lambda peer: (self._expired_turns[peer], peer in slow))
        return since_s + delay_s + turns_before(self._local, ranked, highest) * self._limits.merge_turn_s


def turns_before(local: PeerId, ranked: Sequence[PeerId], highest: Ballot | None) -> int:
    """Return how many members of ``ranked`` propose before ``local``, counting from the ``highest`` ballot seen."""
    next_attempt = 0 if highest is None else highest.attempt + 1
    return (ranked.index(local) - next_attempt) % len(ranked)
