"""Closing merges: the final merge of a run, and the last one of a member that leaves or pauses.

Error feedback leaves a third of each 2-bit pseudo-gradient to later merges. When none will follow, a member sends fp32
or, if that would take too long, 8 bits. The owners then send their sums as precisely, including their own residuals.
All members wait for such a merge, so it keeps the usual codec if 8 bits would take too long as well.
"""

from collections.abc import Callable

import trio
from msgspec import UNSET

from gossamer.gossip.merge.merger import Merger
from gossamer.gossip.merge.rounds.outer_step import ADOPTED_WAIT_S
from gossamer.gossip.merge.rules.blob_sizes import Precision
from gossamer.gossip.merge.timeouts import ASSUMED_UPLINK_BYTES_PER_S
from gossamer.node.mode import Mode
from gossamer.node.node import Node
from gossamer.node.weights.merging.host import NodeMergeHost
from gossamer.node.weights.merging.progress import LEFT_OUT_MAX
from gossamer.node.weights.pacing.intervals import MergeTraffic
from gossamer.node.weights.pacing.pace import Pace
from gossamer.node.weights.pacing.pauses import are_all_voters_idle, paused_members
from gossamer.p2p.transport import PeerId

EXACT_SHARE = 0.02
"""An exact merge may take this share of the time that the node has been running, because it gains little."""
EXACT_S_MIN = 1.0
"""It may always take this long, which a user does not notice."""
EXACT_S_MAX = 30.0
"""It never takes longer than this, because a user is waiting for it."""
FINAL_S_MIN = 5.0
"""All members wait for the final merge, so it keeps the usual codec if 8 bits exceed both this time and that share."""
LEAVING_FINE_S = 30.0
"""The same limit for a member that leaves, however briefly it has been running."""
EXACT_BYTES = 256 << 10
"""An exact merge this small is always quick. Its compressed blobs are too small to measure a connection with."""
LEAVING_S_MIN = 15.0
"""A member that leaves allows this long for the calls of its last merge, one of which may time out."""
LEAVING_SLACK = 4.0
"""It adds this multiple of the estimated transfer, because another merge may have to end first."""
LEAVING_S_MAX = 300.0
"""After this long it stops anyway, and keeps its steps in its checkpoint."""
POLL_S = 0.05
"""This is short compared to a merge, so polling does not delay a stop."""


class ClosingMerges:
    """Implements ``ContributionPolicy``: follows ``pace``, except in closing merges."""

    def __init__(self, node: Node[Mode], pace: Pace, host: NodeMergeHost) -> None:
        self._node = node
        self._pace = pace
        self._host = host
        self._began_s = trio.current_time()
        self._leaving: Merger | None = None
        self._head_at_request = b""

    def slow_members(self) -> frozenset[PeerId]:
        """Paused members count too, unless no other member could propose."""
        slow = self._pace.slow_members()
        paused = paused_members(self._node)
        return slow | paused if paused and not are_all_voters_idle(self._node) else slow

    def slowest_step_s(self) -> float:
        return self._pace.slowest_step_s()

    async def takes_part(self, point: int) -> bool:
        if not self._node.options.trains:
            return False
        if (merger := self._leaving) is None:
            has_left = self._node.is_stopping and self._host.shape.closing
            if self._node.is_resting:
                return not has_left and self._takes_part_while_paused(point)
            return not has_left and await self._pace.takes_part(point)
        with trio.move_on_after(ADOPTED_WAIT_S):  # The last merge may have been the closing one.
            while merger.is_behind:  # noqa: ASYNC110
                await trio.sleep(POLL_S)
        return not merger.is_behind and not self._has_merged_rest()

    def _takes_part_while_paused(self, point: int) -> bool:
        """Contribute the last steps, but give up before so many merges have missed them that they are discarded."""
        host = self._host
        if paused_members(self._node) >= set(self._node.contact.swarm.alive()):
            return True  # A merge needs at least one contribution.
        if host.shape.rules.is_last_point(point):
            return host.has_unmerged_progress
        return (
            host.progress.has_unmerged_steps
            and not host.progress.pending
            and host.progress.merges_missed < LEFT_OUT_MAX - 1
        )

    def handover_interval_s(self) -> float:
        return self._pace.handover_interval_s()

    def is_too_slow_to_serve(self) -> bool:
        return self._pace.is_too_slow_to_serve()

    def precision(self, point: int) -> Precision:
        shape = self._host.shape
        is_last = self._leaving is not None or self._node.pause.is_active or shape.rules.is_last_point(point)
        if not (shape.closing and is_last):
            return Precision.USUAL
        if self._leaving is not None:
            return self._best_within(LEAVING_FINE_S)
        return self._best_within(max(FINAL_S_MIN, self._limit_s()))

    def _best_within(self, fine_s_max: float) -> Precision:
        precision = self._affordable()
        if precision is Precision.FINE and self._transfer_s(precision) > fine_s_max:
            return Precision.USUAL
        return precision

    async def merge_rest(
        self,
        merger: Merger,
        *,
        leave_by_s: float | None = None,
        before_request: Callable[[Merger], None] = lambda _: None,
    ) -> bool:
        """Request merges until one has all of this node's progress. The caller must bound the wait.

        With ``leave_by_s``, return False as soon as no such merge can end by then.
        """
        self._leaving = merger
        self._head_at_request = self._host.head
        self._host.progress.request_closing()
        try:
            while not self._has_merged_rest():
                if leave_by_s is not None and self._is_hopeless(merger, leave_by_s):
                    return False
                if not merger.is_behind:
                    before_request(merger)
                    merger.merge_now()
                await trio.sleep(POLL_S)
        finally:
            self._leaving = None
        self._host.progress.close()
        return True

    def _has_merged_rest(self) -> bool:
        """With the usual codec, every merge leaves an error, so the one with the last step must suffice."""
        progress = self._host.progress
        if progress.is_closed:
            return True
        has_all_steps = self._host.head != self._head_at_request and not progress.has_unmerged_steps
        return has_all_steps and self._best_within(LEAVING_FINE_S) is Precision.USUAL

    def _is_hopeless(self, merger: Merger, leave_by_s: float) -> bool:
        """A member that left in the middle of its merge would make the others repeat it."""
        if merger.is_blocked or merger.member.problem:
            return True
        if merger.in_progress:
            return False
        voters = merger.chain.current_round.members.intersection(self._node.contact.swarm.alive())
        traffic = MergeTraffic.of(self._host.shape, members=len(voters | {self._host.local}))
        return trio.current_time() + self._host.shape.rotation * traffic.payload / self._uplink() > leave_by_s

    def timeout_s(self) -> float:
        """Return how long a member that leaves should wait for its closing merge."""
        merge_s = self._transfer_s(self._best_within(LEAVING_FINE_S)) + self._pace.slowest_step_s()
        return min(LEAVING_S_MAX, LEAVING_S_MIN + LEAVING_SLACK * merge_s)

    def _affordable(self) -> Precision:
        payload = self._payload(Precision.EXACT)
        if any(payload > allowance.for_merges / 2 for allowance in self._node.contact.allowances):
            return Precision.FINE
        is_quick = payload <= EXACT_BYTES or self._transfer_s(Precision.EXACT) <= self._limit_s()
        return Precision.EXACT if is_quick else Precision.FINE

    def _limit_s(self) -> float:
        return min(max(EXACT_SHARE * (trio.current_time() - self._began_s), EXACT_S_MIN), EXACT_S_MAX)

    def _transfer_s(self, precision: Precision) -> float:
        """Estimate a merge's duration from this node's uplink, and from the intervals that the others ask for."""
        node = self._node
        payload = self._payload(precision)
        beats = node.contact.members.latest_heartbeats(trio.current_time())
        others_s = max((beat.pace.interval_s for _, beat, _ in beats if beat.pace is not UNSET), default=0.0)
        ordinary = self._payload(Precision.USUAL) / self._host.shape.rotation
        return max(payload / self._uplink(), others_s * payload / (ordinary or 1.0))

    def _uplink(self) -> float:
        measured = self._node.blob_server.uplink_bytes_per_s() or ASSUMED_UPLINK_BYTES_PER_S
        return min(measured, self._node.options.upload_bytes_per_s_max or measured)

    def _payload(self, precision: Precision) -> float:
        members = len(self._node.contact.swarm.alive())
        if (
            self._node.is_stopping
            and self._host.shape.rules.earns_vote
            and self._node.contact.book.has_met_any()
        ):
            members = max(
                members, 2
            )  # The volunteers that return have to download this merge before they go on.
        payload = MergeTraffic.of(self._host.shape, members=members, precision=precision).payload
        # A merge on request covers all shards.
        return payload * self._host.shape.rotation if precision is Precision.USUAL else payload
