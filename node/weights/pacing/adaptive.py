"""The pace of the adaptive schedule: merge as often as the members' connections allow.

A merge is due once the previous one is adopted, the run has passed another merge point, and the swarm's interval
has elapsed (``node.weights.pacing.intervals``). Slow members sit out most merges
(``node.weights.pacing.slow_turns``).
"""

import bisect
import math
import statistics
from collections.abc import Callable

import trio
from msgspec import UNSET
from msgspec.structs import replace

from gossamer.gossip.membership.messages import MERGE_INTERVAL_S_MAX, Heartbeat, MergePace
from gossamer.gossip.membership.states import is_paused
from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.gossip.merge.history.compliance import CLOCK_SLACK_S
from gossamer.gossip.merge.merger import Merger
from gossamer.gossip.merge.rules.blob_sizes import MergeShape
from gossamer.node.mode import Mode
from gossamer.node.node import Node
from gossamer.node.progress.data_sharing import readings_of
from gossamer.node.progress.deadline import short_decay_s
from gossamer.node.status import PaceStatus
from gossamer.node.trainer.handle import TrainerHandle
from gossamer.node.weights.pacing.arrivals import Arrivals
from gossamer.node.weights.pacing.delay_warnings import DelayWarnings
from gossamer.node.weights.pacing.disk_pace import DiskPace
from gossamer.node.weights.pacing.epoch_limit import EpochLimit
from gossamer.node.weights.pacing.intervals import (
    SLOW_S_MIN,
    STEPS_PER_MERGE,
    Interval,
    MemberPace,
    SwarmPace,
    own_interval,
    step_parts,
)
from gossamer.node.weights.pacing.links import LinkEstimates
from gossamer.node.weights.pacing.own_limits import OwnLimits
from gossamer.node.weights.pacing.pace import IDLE_WAIT_S, AdoptedMerges
from gossamer.node.weights.pacing.pauses import (
    are_all_voters_idle,
    count_merging,
    counted_heartbeats,
    paused_members,
)
from gossamer.node.weights.pacing.schedule import Finished, MemberProgress, NodeSchedule
from gossamer.node.weights.pacing.shares import SharePace
from gossamer.node.weights.pacing.slow_turns import SlowTurns
from gossamer.node.weights.pacing.speed_limit import SpeedLimit
from gossamer.node.weights.pacing.stored_shares import StoredShares
from gossamer.node.weights.pacing.traffic_pace import TrafficPace
from gossamer.node.weights.pacing.waiting import POLL_S_MIN, time_until, wait_until
from gossamer.p2p.transport import PeerId

POLL_S_MAX = 1.0
POLLS_PER_INTERVAL = 20
"""Where merges are far apart, the members' progress is followed less often than POLL_S_MAX."""
SPARSE_POLL_S_MAX = 4.0
"""The interval can shrink at any time, for example when a slow member leaves."""
SLACK_S, SLACK_POINTS = 2.0, 2
"""How far members' estimates of the run's progress may differ, as a time and in merge points."""
CATCH_UP_FACTOR = 3.0
"""While a node serves a member that is catching up, it asks for merges this much less often. Each would add an update
to that member's download, and leave it only a small part of the uplink.
"""
BEHIND_STEP_SHARE = 0.2
"""A node that is several merges behind pauses for this share of a step, so that it adopts more than one per step."""
ALONE_S, ALONE_SHARE = 10.0, 0.05
"""A member alone merges only to evaluate and save its work: after this time, or this share of a shorter run."""


class AdaptivePace:
    """Implements ``Pace``."""

    def __init__(
        self,
        node: Node[Mode],
        trainer: TrainerHandle,
        schedule: NodeSchedule,
        shape: MergeShape,
        arrivals: Arrivals,
        is_stale: Callable[[], bool],
    ) -> None:
        self._arrivals = arrivals
        self._is_stale = is_stale
        self._node = node
        self._contact = node.contact
        self._trainer = trainer
        self._schedule = schedule
        self._shape = shape
        self._every_steps = node.spec.exchange.every_steps
        self._step_parts = step_parts(node.spec)
        self._absent = StoredShares(node.spec, node.runtime)
        self.shares = SharePace(node.spec, self._absent.shares)
        self._disk = DiskPace(node.spec, shape, node.write_budget)
        self.speed_limit = SpeedLimit(node.spec, node.contact.stewardship, schedule)
        self._chain: MergeChain | None = None
        self._merges: AdoptedMerges | None = None
        self._run_budget = TrafficPace(node.traffic_budget)
        self._limits = OwnLimits(shape)
        self._left_s: float | None = None
        """The time until the run ends, as of the last poll."""
        self._delay_warnings = DelayWarnings(self._name_of)
        self.epoch_limit: EpochLimit | None = None
        self._paced_s = -math.inf
        """When the last step began, if this node is pausing for slower members."""
        self._skipped = 0
        """Steps added to this node's own, to keep it close to the run's progress."""
        self._called_s = self._accompanied_s = trio.current_time()
        """When the last merge began, and when this node last saw another member."""
        self._called_point = 0
        self._interval_steps = 0.0
        """The steps between the last two merges."""
        self._last_point = 0
        self._adopted_height, self._adopted_s = 0, -math.inf
        self._links = LinkEstimates(node, shape)
        self._turns = SlowTurns(node, shape, schedule, self._limits, self)
        self.pauses_between_steps = False
        self.alone_until_s: float | None = None

    def use_plan(self) -> None:
        node = self._node
        self.shares = SharePace(node.spec, self._absent.shares)
        self._disk = DiskPace(node.spec, self._shape, node.write_budget)
        self.speed_limit = SpeedLimit(node.spec, node.contact.stewardship, self._schedule)
        self._run_budget = TrafficPace(node.traffic_budget)
        self.epoch_limit, self._left_s = None, None

    # --- the members ------------------------------------------------------------------------------------------

    def swarm(self) -> SwarmPace:
        return self._swarm_with(self._members(), self.shares.limit)

    def _advance_shares(self, median: MemberProgress) -> MemberProgress:
        self.shares.advance(
            median,
            readings=readings_of(self._contact, self._trainer.reader, self._node.steps_per_s),
            merged_step=max(self._step_at(self._schedule.points_passed), self._schedule.deadline.step),
            own_step=self._trainer.step,
            now_s=trio.current_time(),
        )
        return self.shares.limit(median)

    def _swarm_with(
        self, members: dict[PeerId, MemberPace], limit: Callable[[MemberProgress], MemberProgress]
    ) -> SwarmPace:
        local = self._contact.local
        is_counted = self._contact.members.is_established(local) or are_all_voters_idle(self._node)
        newcomer = None if is_counted else local
        swarm = SwarmPace.of(members, every_steps=self._every_steps, newcomer=newcomer, limit=limit)
        progress, interval_s = swarm.progress, swarm.interval_s
        if 0 < progress.steps_per_s < self.imposed_steps_per_s:
            # Merge points now pass faster than members take steps, but merges must not.
            interval_s = max(interval_s, swarm.steps_s)
            progress = progress._replace(steps_per_s=self.imposed_steps_per_s)
        return replace(swarm, progress=self.speed_limit.applied_to(progress), interval_s=interval_s)

    @property
    def imposed_steps_per_s(self) -> float:
        """The speed at which a deadline, or the members' reading under a limit on epochs, advances the run; or 0."""
        return max(
            self._schedule.deadline.steps_per_s, self.epoch_limit.steps_per_s if self.epoch_limit else 0.0
        )

    def _progress(self) -> MemberProgress:
        """Return ``swarm().progress`` without this node's interval, which is too costly to compute for every step."""
        own = self.own_steps()
        return self._swarm_with({self._contact.local: own} | self._others(), self.shares.limit).progress

    def _members(self) -> dict[PeerId, MemberPace]:
        return {self._contact.local: self._own()} | self._others()

    def _others(self) -> dict[PeerId, MemberPace]:
        total, rewound, imposed = self._schedule.steps_total, self._rewound_height(), self.imposed_steps_per_s
        members = {}
        for peer, beat, age_s in counted_heartbeats(self._node):
            if beat.pace is not UNSET and beat.head_height >= rewound:
                speed = beat.steps_per_s and max(beat.steps_per_s, imposed)
                step = beat.step + beat.pace.steps_skipped + speed * age_s
                progress = MemberProgress(step, total, beat.steps_per_s)
                members[peer] = self._pace_of(peer, progress, beat.pace.interval_s)
        return members

    def _pace_of(self, peer: PeerId, progress: MemberProgress, interval_s: float) -> MemberPace:
        return MemberPace(progress, interval_s, self._step_parts, self._arrivals.is_missing(peer))

    def _rewound_height(self) -> int:
        """Return the height of the last rollback that took the schedule back. Earlier progress is void."""
        return self._chain.current_round.rollback_height if self._chain and self._node.spec.stewards else 0

    def _steps_skipped(self) -> int:
        """Report none from a rollback's commit until this node has followed it, or the others would skip ahead."""
        is_void = (
            self._chain and self._rewound_height() and self._chain.current_round.point < self._last_point
        )
        return 0 if is_void else self._skipped

    def _name_of(self, peer: PeerId) -> str:
        return "this node" if peer == self._contact.local else f"member {peer[-8:]}"

    def _own(self) -> MemberPace:
        return self._pace_of(self._contact.local, self._own_progress(), self.own_interval().seconds)

    def own_steps(self) -> MemberPace:
        return self._pace_of(self._contact.local, self._own_progress(), interval_s=0.0)

    def _own_progress(self) -> MemberProgress:
        return MemberProgress(
            self._trainer.step + self._skipped, self._schedule.steps_total, self._node.steps_per_s
        )

    def own_interval(self, *, within_limits: bool = True) -> Interval:
        members, uplink = count_merging(self._node), self._links.uplink()
        uplinks = self._links.uplinks(uplink)
        own = own_interval(
            self._links.traffic(members, uplinks),
            upload_bytes_per_s=uplink,
            allowances=self._contact.allowances if within_limits else (),
            run_s=self.shares.seconds_left or self._left_s or self._own_progress().eta_s(1.0),
            closing_bytes=self._links.closing_bytes(members),
            requested=(
                Interval(self._disk.requested_s, "disk"),
                Interval(self._run_budget.requested_s, "run_budget"),
            ),
        )
        if uplinks.seeded_readers(self._shape) and self._contact.members.is_established(self._contact.local):
            # Its own traffic is then too little to distinguish slow newcomers from ordinary ones.
            return max(own, Interval(min(uplinks.cycle_s(self._shape), MERGE_INTERVAL_S_MAX), "uplink"))
        return own

    def heartbeat(self, beat: Heartbeat) -> Heartbeat:
        pace = MergePace(interval_s=self.own_interval().seconds, steps_skipped=self._steps_skipped())
        if self._shape.rules.has_seeders and (uplink := self._links.uplink()):
            pace = replace(pace, uplink_bytes_per_s=math.ceil(uplink))
        return replace(beat, pace=pace)

    def usual_interval_s(self) -> float:
        return _usual_s(self.swarm(), self._every_steps)

    def short_decay_s(self) -> float:
        """The speed is the run's own, and not that which an earlier deadline imposes."""
        step, _, steps_per_s = SwarmPace.of(self._members(), every_steps=self._every_steps).progress
        if steps_per_s and self.epoch_limit:
            steps_per_s = max(steps_per_s, self.epoch_limit.steps_per_s)
        merge_s = self.usual_interval_s()
        return short_decay_s(step, steps_per_s, merge_s=merge_s, is_paused=self._node.pause.is_active)

    @property
    def problem(self) -> str:
        return self._limits.problem

    def status(self) -> PaceStatus:
        swarm, own = self.swarm(), self.own_interval()
        return PaceStatus(
            interval_steps=self._interval_steps,
            interval_s=swarm.interval_s,
            own_interval_s=own.seconds,
            own_limit=own.limit if own.seconds >= self._own().needed_s else "steps",
            is_slow=self._contact.local in swarm.slow,
            waits_for=self.shares.slowest if self.shares.step_period_s(self._node.steps_per_s) else None,
        )

    # --- requesting merges ------------------------------------------------------------------------------------

    async def run(self, merger: Merger, merges: AdoptedMerges) -> None:
        self._chain = self._links.chain = merger.chain
        self._merges = merges
        self._restore_skipped(merges.tokens_since_head())
        await self._absent.restore()
        while True:
            if self._schedule.points_passed < self._last_point:  # The run was reopened or rolled back.
                self.shares = SharePace(self._node.spec, self._absent.shares)
                self.epoch_limit, self._skipped, self._last_point = None, 0, 0
            await self._absent.save()
            swarm = self._swarm_with(self._members(), self._advance_shares)
            self._follow_schedule(swarm, merger)
            self._disk.follow(
                swarm, self._links.owners(len({*self._contact.swarm.alive()} - paused_members(self._node)))
            )
            self._follow_traffic(swarm)
            self._delay_warnings.update(self.shares.delays)
            self._links.slow_count = sum(map(self._contact.members.is_established, swarm.slow))
            last = merges.last
            self._limit_speed(swarm, merger, is_new=last is not None and last.height != self._adopted_height)
            if last is not None and last.height != self._adopted_height:
                is_shared = last.contributed and len(last.contributors) > 1
                if is_shared and last.duration_s < merger.watchdog.undisturbed_s:
                    self._links.merge_s = last.duration_s
                self._disk.merged(trio.current_time() - self._adopted_s)
                self._limits.merged(last.height, trio.current_time())
                self._adopted_height, self._adopted_s = last.height, trio.current_time()
            wait_s = self._wait_s(swarm, merger, merges)
            if wait_s <= 0 or merger.step.has_contributed:
                # A member that has contributed wants the merge too, in case its proposer dies.
                step = self._schedule.deadline.limit(swarm.progress.step, trio.current_time())
                merger.due(self._point_at(step), this_round_only=True)
            with trio.move_on_after(_poll_s(wait_s, swarm.interval_s)):
                await self._node.changed.wait()

    def _limit_speed(self, swarm: SwarmPace, merger: Merger, *, is_new: bool) -> None:
        """A steward knows how far the run is if it has just founded it, or has just merged with other members.

        A merge that it ends or notices after a sleep is not new, and a limit from there would stop the others.
        """
        head = merger.head_record
        if head is None:
            is_current = not self._node.options.has_joined
        else:
            peers = {each.peer for each in head.record.contributors}
            is_shared = is_new and self._contact.local in peers and len(peers) > 1 and not self._is_stale()
            is_current = is_shared and not (head.record.absent or merger.rivals.members() or merger.is_behind)
        self.speed_limit.note_progress(swarm.progress.step)
        self.speed_limit.renew(
            self._node.steps_per_s, from_point=self._near_point(swarm) if is_current else None
        )

    def _follow_traffic(self, swarm: SwarmPace) -> None:
        """Compare the traffic with the node's own limits and with the run's budget."""
        members = count_merging(self._node)
        is_over = self._schedule.is_final(self._schedule.points_passed)
        self._left_s = 0.0 if is_over else swarm.progress.eta_s(1.0)
        self._limits.follow(
            self._contact.allowances,
            members=members,
            interval_s=_usual_s(swarm, self._every_steps),
            run_s=self.shares.seconds_left or self._left_s,
        )
        if self._node.traffic_budget:
            total = self._contact.transport.traffic()
            self._run_budget.follow(
                swarm,
                merge_bytes=2 * sum(self._links.traffic(members, self._links.uplinks(self._links.uplink()))),
                run_s=self._node.write_budget.run_s,
                steps_per_s=self._node.steps_per_s,
                transferred=total.bytes_sent + total.bytes_received,
                now_s=trio.current_time(),
            )

    def _restore_skipped(self, tokens_since_head: int) -> None:
        """After a restart, a node that had skipped steps must not take those since the last merge a second time."""
        point = self._schedule.points_passed
        if tokens_since_head and not self._schedule.is_final(point):
            skipped_to = self._step_at(point) - SLACK_POINTS * self._step_at(1)
            step = min(skipped_to + tokens_since_head * self._steps_per_token(), self._step_at(point + 1))
            self._skipped = max(0, int(step - self._trainer.step))

    def _follow_schedule(self, swarm: SwarmPace, merger: Merger) -> None:
        """Note the last merge's point, and skip steps if this node has fallen behind it.

        The node stays a slack behind that point. Otherwise a proposer could call a merge a little early, have all
        members skip ahead, and repeat that until the run is used up.
        """
        point = self._schedule.points_passed
        if point > self._last_point:
            # The point jumps when a node joins or restarts, and when a run ends early.
            if (self._last_point or merger.head_height == 1) and not self._schedule.is_final(point):
                self._interval_steps = self._step_at(point) - self._step_at(self._last_point)
            self._last_point = point
        step = self._step_at(point) - self._slack_steps(swarm)
        step = max(step, self._count_epochs(merger, self._slack_steps(swarm)))
        deadline = self._schedule.deadline
        deadline.update(max(step, swarm.progress.step - self._slack_steps(swarm)), trio.current_time())
        step = min(max(step, deadline.step), self.speed_limit.step_max())
        self._skipped = max(self._skipped, int(step - self._trainer.step))

    def _count_epochs(self, merger: Merger, slack_steps: float) -> float:
        """Return the step that a limit on the epochs of shared data imposes, or 0."""
        spec = self._node.spec
        reader = self._trainer.reader  # A paused node has none.
        is_current = self._trainer.spec is spec and not (spec.plan and self._node.pause.is_active)
        if not self.epoch_limit and reader and is_current and spec.shared_data and spec.shared_data.epochs:
            self.epoch_limit = EpochLimit(spec, reader.count, self._contact.local)
        if not self.epoch_limit:
            return 0.0
        point = merger.chain.current_round.point
        is_reached = point <= self._schedule.points_passed
        self.epoch_limit.update(
            merger.chain,
            head_step=self._step_at(point) - slack_steps if is_reached else None,
            steps_per_token=self._steps_per_token(),
            now_s=trio.current_time(),
        )
        self.epoch_limit.hold_at(self.speed_limit.step_max())
        return self.epoch_limit.step

    def _steps_per_token(self) -> float:
        """Steps differ in their trained tokens. One is left out, so that a few short ones do not end the run early."""
        trainer = self._trainer
        return max(0, trainer.step - trainer.idle_steps - 1) / trainer.tokens if trainer.tokens else 0.0

    def unmerged_steps(self) -> float:
        return self._merges.tokens_since_head() * self._steps_per_token() if self._merges else 0.0

    def _wait_s(self, swarm: SwarmPace, merger: Merger, merges: AdoptedMerges) -> float:
        """Return the time until the next merge is due, as far as is known now."""
        points, passed, progress = self._schedule.merge_points, self._schedule.points_passed, swarm.progress
        if self._schedule.is_final(passed) or not merges.is_settled():
            return math.inf
        now_s, end_s = trio.current_time(), time_until(progress, 1.0)
        interval_s = swarm.interval_s
        if len(self._contact.swarm.alive()) > 1:
            self._accompanied_s, self.alone_until_s = now_s, None
        elif self._contact.connections.awaits_room and end_s > 0:
            return math.inf  # Merging alone would start a branch that competes with the swarm's.
        elif (alone_s := self._wait_for_others_s(merger, end_s)) > 0:
            return alone_s
        elif progress.steps_per_s:
            interval_s = min(ALONE_S, ALONE_SHARE * progress.steps_total / progress.steps_per_s)
            interval_s = max(interval_s, self._disk.needed_s)
        if self._shape.is_frequent and merges.serves_catch_up(interval_s):
            interval_s *= CATCH_UP_FACTOR
        due_s = max(self._called_s + interval_s, self._adopted_s + self._links.spread_s())
        wait_s = max(time_until(progress, points[passed]), due_s - now_s)
        # A merge that is still in progress when the run ends would delay the final one.
        duration_s = merges.last.duration_s if merges.last is not None else 0.0
        return end_s if end_s < max(wait_s, 0.0) + min(duration_s, IDLE_WAIT_S + interval_s) else wait_s

    def _wait_for_others_s(self, merger: Merger, end_s: float) -> float:
        """Return how much longer this node waits before it merges alone. It may have just started, or be cut off."""
        until_s = self._accompanied_s + self._node.spec.merge.wait_s_max
        waits = len(self._contact.book) > 0 and not merger.others_have_left and trio.current_time() < until_s
        self.alone_until_s = until_s if waits and end_s == 0 else None
        return until_s - trio.current_time() if waits else 0.0

    def is_near(self, point: int, proposer: PeerId) -> bool:
        return point <= self._near_point(self.swarm())

    def _near_point(self, swarm: SwarmPace) -> int:
        step = swarm.progress.step + self._slack_steps(swarm) + self.shares.leeway_steps
        return self._point_at(min(step, self.speed_limit.step_max(CLOCK_SLACK_S / 2)))

    def _slack_steps(self, swarm: SwarmPace) -> float:
        return max(SLACK_S * swarm.progress.steps_per_s, SLACK_POINTS * self._step_at(1))

    def _step_at(self, point: int) -> float:
        points = self._schedule.merge_points
        return points[min(point, len(points)) - 1] * self._schedule.steps_total if point else 0.0

    def _point_at(self, step: float) -> int:
        """Return the number of merge points up to ``step``."""
        total = self._schedule.steps_total
        return bisect.bisect_right(self._schedule.merge_points, step, key=lambda point: point * total)

    # --- taking part ------------------------------------------------------------------------------------------

    def slow_members(self) -> frozenset[PeerId]:
        return self._slow_among(self._members())

    def _slow_among(self, members: dict[PeerId, MemberPace]) -> frozenset[PeerId]:
        swarm = self._swarm_with(members, self.shares.limit)
        if not self._shape.rules.has_seeders:
            return swarm.slow
        return swarm.slow.union(
            peer for peer, pace in self._links.advertised_paces() if pace.interval_s > swarm.tolerated_s
        )

    def is_too_slow_to_serve(self) -> bool:
        """Long steps do not count against a newcomer. Slow cards are common, and their lines may be all there is."""
        local = self._contact.local
        if self._contact.members.is_established(local):
            return local in self.slow_members()
        uplinks = self._links.uplinks(uplink := self._links.uplink())
        has_slow_uplink = bool(uplinks.voters) and not uplinks.can_seed(uplink or 0.0)
        return has_slow_uplink or self.own_interval().seconds > self.swarm().tolerated_s

    def slowest_step_s(self) -> float:
        members = self._members()
        slow = self._slow_among(members)
        slowest_s = max(member.step_s for peer, member in members.items() if peer not in slow)
        return max(slowest_s, self._newcomers_step_s(members))

    def _newcomers_step_s(self, counted: dict[PeerId, MemberPace]) -> float:
        """Return their median step, as far as a voter with it would be waited for. An unknown one may be that long."""
        if not self._shape.rules.has_seeders:
            return 0.0
        speeds = [
            member.heartbeat.steps_per_s
            for member in self._contact.members.members(trio.current_time())
            if member.state == "alive" and member.peer not in counted and not is_paused(member.heartbeat)
        ]
        speed = statistics.median_low(speeds) if speeds else math.inf
        tolerated_s = self._swarm_with(counted, self.shares.limit).tolerated_s
        return (
            min(1 / speed if speed else math.inf, tolerated_s / STEPS_PER_MERGE)
            if tolerated_s < math.inf
            else 0.0
        )

    async def takes_part(self, point: int) -> bool:
        swarm, now_s = self.swarm(), trio.current_time()
        if point != self._called_point:
            self._called_s, self._called_point = now_s, point
        is_final = self._schedule.is_final(point)
        is_requested = point == self._schedule.points_passed
        if self._contact.local in swarm.slow and not is_requested:
            if not self._turns.takes_turn(swarm, is_final=is_final):
                return False
        elif is_final:
            await self._finish_steps()
        self._turns.contributed(now_s)
        return True

    def round_height(self) -> int:
        return self._chain.current_round.height if self._chain else 0

    async def _finish_steps(self) -> None:
        """Wait for this node's last steps if they are close, so that the final merge includes them."""
        total = self._schedule.steps_total
        own = MemberProgress(self._trainer.step, total, self._node.steps_per_s)
        if time_until(own, 1.0) <= IDLE_WAIT_S:
            await wait_until(self._node, lambda: self._trainer.step >= total, timeout_s=IDLE_WAIT_S)

    def handover_interval_s(self) -> float:
        """A handover takes a single upload of the contribution, which is a fraction of a merge's traffic."""
        if not self._turns.hands_over(self.swarm()):
            return 0.0
        payload = self._links.traffic(len(self._contact.swarm.alive())).payload
        return self._own().interval_s * sum(self._shape.updates) / max(payload, 1.0)

    # --- training ---------------------------------------------------------------------------------------------

    def keeps_training(self) -> bool:
        return not self.shares.waits_only_for_absent and time_until(self._progress(), 1.0) > IDLE_WAIT_S

    async def before_slice(self, merger: Merger) -> None:
        is_paced = await self._wait_for_shares()
        may_be_slow = self.own_steps().stepping_s > SLOW_S_MIN
        has_long_steps = may_be_slow and self._turns.has_long_steps(self.swarm())
        self.pauses_between_steps = has_long_steps or is_paced
        if has_long_steps:
            await self._turns.meet_swarm(merger)
        elif merger.merges_behind > 1:
            await wait_until(
                self._node,
                lambda: not merger.is_behind,
                timeout_s=BEHIND_STEP_SHARE * self.own_steps().step_s,
            )
        step = int(max(self.shares.rate_step(self._progress().step), self._schedule.deadline.step))
        self._trainer.stage = (step - self._every_steps, step + self._every_steps)

    async def _wait_for_shares(self) -> bool:
        """Pause if this node is faster than members with other data, and return whether it is."""
        while (period_s := self.shares.step_period_s(self._node.steps_per_s)) and not isinstance(
            self._schedule.plan(), Finished
        ):
            wait_s = max(0.0, self._paced_s + period_s - trio.current_time())
            await trio.sleep(min(wait_s, POLL_S_MAX))
            if wait_s <= POLL_S_MAX or self._node.pause.is_wanted:
                self._paced_s = trio.current_time()
                return True
        self._paced_s = -math.inf
        return False


def _usual_s(swarm: SwarmPace, every_steps: int) -> float:
    speed = swarm.progress.steps_per_s
    return max(swarm.interval_s, every_steps / speed) if speed else 0.0


def _poll_s(due_in_s: float, interval_s: float) -> float:
    poll_s = min(max(interval_s / POLLS_PER_INTERVAL, POLL_S_MAX), SPARSE_POLL_S_MAX)
    return min(max(due_in_s, POLL_S_MIN), poll_s) if due_in_s > 0 else poll_s
