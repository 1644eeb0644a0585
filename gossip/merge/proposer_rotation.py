"""Whose turn it is to propose, and when: the timing of attempts. IO-free; times are passed in, in seconds.

Owns what this node wants merged and the highest ballot it has met on the present link. Attempt k belongs to the
k-th member alive in the ranking, around and around; the first goes at once, every further one a turn later, so that
a dead proposer costs a second and two live ones rarely meet. Timing only: the safety of a ballot does not rest on it.

A proposer that calls again and again, and never comes to an end, would keep all others from merging. So a turn is over
at some time whatever it says, and whoever lets its turns run out comes after those who do not.
"""

from __future__ import annotations

import math
import random
from collections import Counter
from collections.abc import Collection, Sequence

from gossamer.common.limits import Limits
from gossamer.gossip.merge.acceptor import ATTEMPT_JUMP_MAX
from gossamer.gossip.merge.messages import Ballot
from gossamer.gossip.merge.record import Link, ranking
from gossamer.gossip.merge.timeouts import MergePace
from gossamer.p2p.transport import PeerId

TURN_PATIENCES = 4.0
"""A turn is over after this many times the patience that others have with a silent proposer."""
BEHIND_S = 60.0
"""A member that cannot judge results yet lets all others go first, for so long."""
CALLS_APART = 0.25
"""Of the time between turns: nobody calls again sooner. Who has failed waits for twice as long, at least."""


class MergeTurns:
    """One node's view of the attempts at the present link."""

    def __init__(self, *, local: PeerId, pace: MergePace, limits: Limits, rng: random.Random) -> None:
        self._local = local
        self._pace = pace
        self._limits = limits
        self._rng = rng
        self._due_point: int | None = None
        self._unscheduled = False
        self._wanted_s = math.inf
        """Since when a merge is wanted here."""
        self._met: Ballot | None = None
        """The highest ballot met on this link."""
        self._began_s = 0.0
        """When its proposer took its turn."""
        self._heard_s = 0.0
        """When it last gave a sign of life."""
        self._lost_s: float | None = None
        """When it was found dead."""
        self._timeouts: Counter[str] = Counter()
        """How many turns each proposer has let run out since it last had something decided."""
        self.model_bytes = 0
        """What a merge moves: proposers are given time for it."""
        self._failures = 0
        self._retry_s = 0.0
        self.began_s: float | None = None
        """When this node first heard of the merge that is under way."""

    # --- what is wanted ---------------------------------------------------------------------------------------

    def due(self, point: int, link: Link, now_s: float) -> bool:
        """The scheduled merge after which ``point`` points are passed is due; False when that is no news."""
        if point <= max(link.point, self._due_point or 0):
            return False
        self._due_point = point
        self._want(now_s)
        return True

    def want_unscheduled(self, now_s: float) -> None:
        """Somebody asks for a merge outside the schedule."""
        self._unscheduled = True
        self._want(now_s)

    def point(self, link: Link) -> int:
        """The point to propose."""
        return max(self._due_point or 0, link.point)

    def called(self, now_s: float) -> None:
        """Some member has begun a merge."""
        if self.began_s is None:
            self.began_s = now_s

    def decided(self, link: Link, proposer: str, now_s: float) -> None:
        """The chain goes on with ``link``, by a ballot of ``proposer``; everything about the old one is over."""
        self._timeouts.pop(proposer, None)
        self._met = self._lost_s = None
        self._failures = 0
        self._unscheduled = False
        if self._due_point is not None and self._due_point <= link.point:
            self._due_point = None
        self._wanted_s = math.inf if self._due_point is None else now_s

    def adopted(self) -> None:
        """The anchor has been taken: what began has ended, unless the next merge is wanted already."""
        self.began_s = self._wanted_s if self._wanted_s < math.inf else None

    def _want(self, now_s: float) -> None:
        self._wanted_s = min(self._wanted_s, now_s)
        self.called(now_s)

    # --- attempts ---------------------------------------------------------------------------------------------

    def heard(self, ballot: Ballot, now_s: float) -> None:
        """A sign of life from the proposer of ``ballot``."""
        met = self._met
        if met is not None and ballot < met:
            return
        if met is None or ballot.proposer != met.proposer:
            if met is not None and self._lost_s is None and now_s >= self._over_s():
                self._timeouts[met.proposer] += 1
                if len(self._timeouts) > self._limits.members_max:
                    del self._timeouts[next(iter(self._timeouts))]
            self._began_s = now_s
        self._met, self._heard_s, self._lost_s = ballot, now_s, None

    def may_call(self, ballot: Ballot, now_s: float) -> bool:
        """Whether its proposer may go on, or have its turn now.

        Not while somebody has it who has let fewer run out, nor so soon after its last call that nobody else could come
        in between.
        """
        met = self._met
        if met is None or ballot == met:
            return True
        if ballot.proposer == met.proposer:
            return now_s - self._heard_s >= CALLS_APART * self._limits.merge_turn_s
        return self._timeouts[ballot.proposer] <= self._timeouts[met.proposer] or now_s >= self._over_s()

    def _over_s(self) -> float:
        """When the turn of the proposer that was last met is over, if it gives no more signs of life."""
        if self._lost_s is not None:
            return self._lost_s
        patience_s = self._pace.patience_s(self.model_bytes)
        return min(self._heard_s + patience_s, self._began_s + TURN_PATIENCES * patience_s)

    def lost(self, peer: PeerId, now_s: float) -> bool:
        """``peer`` is dead, or its connection broke; whether that matters here."""
        if self._met is None or self._met.proposer != peer or self._lost_s is not None:
            return False
        self._lost_s = now_s
        return True

    def failed(self, ballot: Ballot, outbid: Ballot | None, now_s: float) -> None:
        """This node's own attempt came to nothing, perhaps against a higher ballot."""
        if outbid is not None:
            # Nobody would promise a ballot that is further ahead, and whoever claims to have met one may be lying.
            attempt = min(outbid.attempt, ballot.attempt + ATTEMPT_JUMP_MAX - 1)
            outbid = Ballot(attempt=attempt, proposer=outbid.proposer)
        self.heard(outbid or ballot, now_s)
        self._failures += 1
        self._retry_s = now_s + self._pace.retry_s(self._failures) * self._rng.uniform(1.0, 1.5)

    def retry_soon(self, now_s: float) -> None:
        """The cause of the last failure may be gone, so the backoff starts over."""
        self._failures = 0
        self._retry_s = min(self._retry_s, now_s + self._limits.merge_turn_s)

    def next_ballot(self, promised: Ballot | None) -> Ballot:
        """A ballot of this node above all it has met or promised, earlier lives included."""
        attempts = [ballot.attempt for ballot in (self._met, promised) if ballot is not None]
        return Ballot(attempt=max(attempts, default=-1) + 1, proposer=self._local)

    def turn_s(
        self, parent: bytes, alive: Collection[PeerId], now_s: float, *, behind: bool = False
    ) -> float:
        """When this node proposes, as things stand: infinity when nothing is wanted, in the past when it is late.

        ``alive`` includes this node. ``behind``: whether it cannot judge the results of a merge yet.
        """
        met = self._met
        later_s = BEHIND_S if behind and len(alive) > 1 else 0.0
        if self._wanted_s == math.inf:
            return math.inf
        if met is None and self._unscheduled:
            return self._wanted_s  # Wanted here alone: nobody else would propose it.
        if met is None:
            since_s = self._wanted_s
        elif met.proposer == self._local:
            return self._retry_s + later_s
        else:
            if met.proposer not in alive:
                self.lost(PeerId(met.proposer), now_s)
            comes_first = self._timeouts[self._local] < self._timeouts[met.proposer]
            since_s = max(self._wanted_s, self._began_s) if comes_first else self._over_s()
        ranked = sorted(ranking(parent, alive), key=self._timeouts.__getitem__)
        return since_s + later_s + turns_before(self._local, ranked, met) * self._limits.merge_turn_s


def turns_before(local: PeerId, ranked: Sequence[PeerId], met: Ballot | None) -> int:
    """How many members of ``ranked`` propose before ``local`` does, counted on from the attempt last met."""
    next_attempt = 0 if met is None else met.attempt + 1
    return (ranked.index(local) - next_attempt) % len(ranked)
