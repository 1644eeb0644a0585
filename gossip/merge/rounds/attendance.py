"""Who takes part in the current round, and who may be left out of its electorate, as this node sees it."""

import math
from collections.abc import Callable, Collection

import trio

from gossamer.gossip.membership.states import BEHIND
from gossamer.gossip.merge.context import MergeContext
from gossamer.gossip.merge.defense.guard import Guard
from gossamer.gossip.merge.paxos.waiting import seconds_until_quorum
from gossamer.gossip.merge.rules.blob_sizes import MergeShape
from gossamer.gossip.merge.rules.record import ROSTER_ROUNDS, can_decide
from gossamer.gossip.merge.timeouts import ABSENT_PERIODS, ASSUMED_UPLINK_BYTES_PER_S
from gossamer.p2p.transport import PeerId

LATE_HEARTBEAT_S_MAX = 20.0
"""Heartbeats travel by way of random members, and a busy link or machine may delay them this much."""
MISSED_AMONG_FRIENDS = 16
"""This many merges take about as long as a repair, and a sum believes a contribution of that many intervals."""
MISSED_AMONG_STRANGERS = 6
"""Strangers may reject a contribution of more than eight intervals as too long."""


def fork_after_s(shape: MergeShape, uplink_bytes_per_s: float | None) -> float:
    """Return how long a minority trains without merging. Until then, its return costs less than repairing a fork.

    A faster uplink does not shorten the wait, because the others' links and the disks may set the pace.
    """
    uplink = min(uplink_bytes_per_s or math.inf, ASSUMED_UPLINK_BYTES_PER_S)
    merge_s = (1 + shape.rules.replicas) * sum(shape.updates) / uplink
    return merge_s * (MISSED_AMONG_STRANGERS if shape.rules.earns_vote else MISSED_AMONG_FRIENDS)


class Attendance:
    """``uplink()`` returns this node's upload rate in bytes per second, if it is known."""

    def __init__(self, context: MergeContext, guard: Guard, uplink: Callable[[], float | None]) -> None:
        self._uplink = uplink
        self._swarm = context.swarm
        self._shape = context.shape
        self._chain = context.chain
        self._departures = context.departures
        self._rivals = context.rivals
        self._non_voters = context.non_voters
        self._local = context.swarm.local
        self._stewardship = context.compliance.stewardship
        self._guard = guard
        self._started_s = math.inf
        self.absent_after_s = ABSENT_PERIODS * context.shape.rules.period_s

    def start(self) -> None:
        self._started_s = trio.current_time()

    @property
    def fork_after_s(self) -> float:
        return max(self.absent_after_s, fork_after_s(self._shape, self._uplink()))

    def turnout(self) -> tuple[int, dict[PeerId, float]]:
        """Return the number of live voters, and for how long each of the others has been silent."""
        round_ = self._chain.current_round
        voters = round_.voters(self._departures.departed(round_))
        alive = self.alive()
        return len(voters & alive), {peer: self.silent_s(peer) for peer in voters - alive}

    def expected_turnout(self) -> tuple[int, dict[PeerId, float]]:
        """Like ``turnout``, but a connected voter whose heartbeat is only late counts as live."""
        present, silent_s = self.turnout()
        connected = set(self._swarm.peer_set.peers())
        missing = {
            peer: seconds
            for peer, seconds in silent_s.items()
            if peer not in connected or seconds > LATE_HEARTBEAT_S_MAX
        }
        return present + len(silent_s) - len(missing), missing

    def may_be_cut_off(self) -> bool:
        """Return whether the silent voters may be merging elsewhere, and are still worth waiting for."""
        if (wait_s := self.fork_after_s) == self.absent_after_s:
            return False  # No proposal can leave them out sooner.
        present, silent_s = self.turnout()
        expected = silent_s.keys() - self._guard.expelled(silent_s) - self._departures.abstaining()
        return seconds_until_quorum(present, [wait_s - silent_s[peer] for peer in expected]) > 0

    def is_established(self, peer: str) -> bool:
        """Return False for a newcomer that has yet to earn its vote, unless no voter is left to act in its place."""
        known = self._stewardship.known
        if not self._shape.rules.earns_vote or peer in known.stewards:
            return True
        if peer in known.blocked:
            return False
        voters, now_s = self._chain.current_round.members - known.blocked, trio.current_time()
        if peer in voters or self._local in voters:
            return peer in voters
        acting = voters - self._non_voters.seen_failing(self.absent_after_s)
        return all(self._swarm.members.state(voter, now_s) != "alive" for voter in acting)

    def silent_s(self, peer: PeerId) -> float:
        """Return the seconds since the last heartbeat of ``peer``, or since this node started if that is less.

        A member on a rival branch will never vote in this round, and counts as silent forever.
        """
        if peer in self._rivals.members():
            return math.inf
        return min(self._swarm.unheard_s(peer), trio.current_time() - self._started_s)

    def silent(self, members: Collection[PeerId], periods: float = ABSENT_PERIODS) -> set[PeerId]:
        """Return the ``members`` that have sent no heartbeat for ``periods`` merge periods."""
        silence_s = periods * self._shape.rules.period_s
        return {peer for peer in members if peer != self._local and self.silent_s(peer) > silence_s}

    def absent(self, members: Collection[PeerId], periods: float = ABSENT_PERIODS) -> set[PeerId]:
        """Return the ``members`` that may be left out of the electorate: departed, expelled, silent or failing ones."""
        departed = self._departures.departed(self._chain.current_round)
        failing = self._non_voters.failing_since(trio.current_time() - periods * self._shape.rules.period_s)
        not_voting = (departed | failing).intersection(members) - {self._local}
        return self.silent(members, periods) | self._guard.expelled(members) | not_voting

    def alive(self) -> frozenset[PeerId]:
        """Return the members that are alive and may vote, including this node."""
        alive = frozenset(self._swarm.alive())
        return alive - self._departures.abstaining() - self._guard.expelled(alive) - self._rivals.members()

    def behind(self) -> set[PeerId]:
        members = self._swarm.members.members(trio.current_time())
        return {member.peer for member in members if member.heartbeat.state == BEHIND}

    def founders(self) -> set[PeerId]:
        """Return the members that could form a new electorate if no voter is left."""
        alive = set(self._swarm.alive()) - self._stewardship.known.blocked
        return alive - self._rivals.members() - (self._non_voters.stuck - {self._local})

    def for_proposal(
        self, interrupted_voters: frozenset[PeerId]
    ) -> tuple[frozenset[PeerId], frozenset[PeerId]]:
        """Return the members that are alive, and those that a proposal leaves out of the electorate.

        Departed and failing members are left out only if there is no quorum otherwise, because a member that
        does not know of it refuses a proposal that relies on it. In a robust run,
        departed ones are also left out once they have missed a few merges, which removes them from the roster.
        """
        round_, alive = self._chain.current_round, self.alive()
        missing = round_.members - alive
        absent = self.silent(missing) | self._guard.expelled(missing)
        if self._shape.rules.robust:
            idle = {
                entry.peer for entry in round_.roster if round_.height - entry.last_height > ROSTER_ROUNDS
            }
            absent |= self.absent([peer for peer in missing if peer in idle])
        missing |= (round_.members & self._non_voters.seen_failing(self.absent_after_s)) - {self._local}
        electorates = round_.voters(absent), interrupted_voters or round_.voters(absent)
        if not all(can_decide(voters, missing) for voters in electorates):
            absent = self.absent(missing)
        if not round_.voters(absent):
            alive &= self.founders()
        return alive - absent, frozenset(absent)
