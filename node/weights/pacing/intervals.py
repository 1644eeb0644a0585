"""The arithmetic of the adaptive schedule: how often a member can merge, and how often the swarm does. No I/O.

Each member advertises the shortest interval that its uplink and budgets allow. The swarm merges at the
longest interval among the members that are not *slow*. A member is slow if it needs more than twice as long as
a majority does, so a majority is never slow and can always commit a merge by itself.
"""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from msgspec import Struct

from gossamer.gossip.membership.messages import MERGE_INTERVAL_S_MAX
from gossamer.gossip.merge.rules.blob_sizes import MergeShape, Precision
from gossamer.node.home.traffic_count import Allowance
from gossamer.node.status import PaceLimit
from gossamer.node.weights.pacing.schedule import MemberProgress
from gossamer.p2p.transport import PeerId
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.step_plan import StepPlan

OVERHEAD_BYTES_PER_PEER = 8 << 10
"""The records, manifests and heartbeats that one merge costs, for each other member."""
INTERVAL_S_PER_MEMBER = 0.08
"""The shortest interval, per member. On a fast network, the messages of a merge would otherwise keep a CPU
core busy, which training may need.
"""
STEPS_PER_MERGE = 2
"""A merge waits for a member's current step twice: to take its snapshot, and to rebase its weights."""
SLOW_FACTOR = 2.0
TOLERATED_SHARE = 0.75
SLOW_S_MIN = 1.0
"""A member that needs less time than this is never slow, because round trips alone take a good part of it."""


class Interval(NamedTuple):
    seconds: float
    limit: PaceLimit


class MergeTraffic(NamedTuple):
    """The bytes that each member sends, and receives, in one merge."""

    payload: float
    """Its inputs to the owners, and its own sums to all members."""
    overhead: float

    @classmethod
    def of(
        cls,
        shape: MergeShape,
        *,
        members: int,
        owners: int | None = None,
        seeded_readers: float = 0.0,
        precision: Precision = Precision.USUAL,
    ) -> MergeTraffic:
        """Return the traffic of one of the ``owners`` members that share the partitions, by default all of them.

        ``seeded_readers`` of the members get its sums from a seeder instead.
        """
        owners = min(owners or members, members)
        turns = shape.rotation if precision == Precision.USUAL else 1
        share = sum(shape.updates_at(precision) or shape.weights) / turns / owners
        copies = shape.rules.replicas * (owners - 1) + members - 1 - seeded_readers
        return cls(copies * share, (members - 1) * OVERHEAD_BYTES_PER_PEER)

    def rate_in(self, merge_s: float) -> float | None:
        """Infer the uplink from a merge's duration, for uploads that cannot be timed, as through a limited relay.

        Returns None if no merge has been timed, or if round trips rather than bytes determine its duration.
        """
        return (
            (self.payload + self.overhead) / merge_s
            if merge_s > 0 and self.payload > 8 * self.overhead
            else None
        )


def own_interval(
    traffic: MergeTraffic,
    *,
    upload_bytes_per_s: float | None,
    allowances: Iterable[Allowance],
    run_s: float | None,
    closing_bytes: float = 0.0,
    requested: Iterable[Interval] = (),
) -> Interval:
    """Return the shortest interval between merges that keeps this node within its limits.

    ``upload_bytes_per_s`` is the share of the uplink that merges may use, and ``run_s`` the time until the run ends;
    None if unknown. Each of the ``allowances``, less the ``closing_bytes``, is spread over the rest of its period or of
    the run, whichever is shorter. The budgets for disk writes and for the run's traffic have ``requested`` intervals.
    """
    intervals = [Interval(0.0, "steps"), *requested]
    merge_bytes = traffic.payload + traffic.overhead
    if upload_bytes_per_s:
        # The uplink is measured on the payload. A tiny one understates it, so it must not price a larger overhead.
        intervals.append(Interval(min(merge_bytes, 2 * traffic.payload) / upload_bytes_per_s, "uplink"))
    for allowance in allowances:
        horizon_s = min(allowance.seconds, math.inf if run_s is None else run_s)
        available = max(allowance.for_merges - closing_bytes, merge_bytes, 1)
        intervals.append(Interval(horizon_s * merge_bytes / available, "budget"))
    longest = max(intervals, key=lambda interval: interval.seconds)
    return Interval(min(longest.seconds, MERGE_INTERVAL_S_MAX), longest.limit)


class MemberPace(NamedTuple):
    progress: MemberProgress
    """The member's steps, including those that it skipped because it is slower or joined late."""
    interval_s: float
    step_parts: int = 1
    """See ``step_parts``."""
    is_missing: bool = False
    """True if its steps do not reach the model, so that its progress does not count."""

    @property
    def step_s(self) -> float:
        """The duration of a step, or 0 if the member has not taken one yet."""
        return 1 / self.progress.steps_per_s if self.progress.steps_per_s else 0.0

    @property
    def stepping_s(self) -> float:
        """The time that its steps need in each merge."""
        return STEPS_PER_MERGE * self.step_s / self.step_parts

    @property
    def needed_s(self) -> float:
        return max(self.interval_s, self.stepping_s)


def step_parts(spec: RunSpec) -> int:
    """Return the number of merges that may share one step.

    A trainer serves merges between the batches of a step, and needs a new step only once in a rotation.
    """
    return min(spec.model_shards, StepPlan.of(spec.train).batches)


class SwarmPace(Struct, frozen=True):
    """What the members' heartbeats imply for the next merge."""

    progress: MemberProgress
    """The run's progress: the step that half of the members have reached, unless ``shares`` limits it."""
    interval_s: float
    tolerated_s: float
    """A member that needs more time than this for a merge is slow."""
    slow: frozenset[PeerId]
    steps_s: float = 0.0
    """The time that ``exchange.every_steps`` take."""

    @classmethod
    def of(
        cls,
        members: Mapping[PeerId, MemberPace],
        *,
        every_steps: int,
        newcomer: PeerId | None = None,
        limit: Callable[[MemberProgress], MemberProgress] = lambda median: median,
    ) -> SwarmPace:
        """``newcomer`` is a member that the others do not count. It may be slow, but must arrive at their pace."""
        counted = {peer: member for peer, member in members.items() if peer != newcomer} or members
        arriving = [member for member in counted.values() if not member.is_missing] or counted.values()
        progress = limit(_middle([member.progress for member in arriving]))
        needed_s = {peer: member.needed_s for peer, member in members.items()}
        majority_s = sorted([needed_s[peer] for peer in counted])[len(counted) // 2]
        steps_s = _steps_s(every_steps, progress.steps_per_s, counted.values())
        tolerated_s = max(SLOW_S_MIN, SLOW_FACTOR * max(majority_s, steps_s))
        slow = frozenset(peer for peer, seconds in needed_s.items() if seconds > tolerated_s)
        interval_s = max(member.interval_s for peer, member in counted.items() if peer not in slow)
        interval_s = max(interval_s, INTERVAL_S_PER_MEMBER * len(counted))
        return cls(progress, interval_s, tolerated_s, slow, steps_s)

    def within_tolerance(self, needed_s: float) -> float:
        """Return the interval to ask for if sitting out would not help, because a slow member still gets every merge.

        It rises to ``needed_s`` within a few heartbeats if a majority needs as much.
        """
        return min(needed_s, TOLERATED_SHARE * self.tolerated_s)


def _steps_s(every_steps: int, usual_speed: float, members: Iterable[MemberPace]) -> float:
    """If several merges can share a step, a slow majority need not keep a fast member from merging often."""
    speeds = (min(member.progress.steps_per_s, usual_speed * member.step_parts) for member in members)
    return every_steps / max(usual_speed, *speeds) if usual_speed else math.inf


def _middle(members: Sequence[MemberProgress]) -> MemberProgress:
    """Return the median step and speed, rounding up. Members that have yet to take a step are ignored."""
    started = [member for member in members if member.steps_per_s > 0] or members
    steps = sorted([member.step for member in started])
    speeds = sorted([member.steps_per_s for member in started])
    middle = len(started) // 2
    return MemberProgress(steps[middle], members[0].steps_total, speeds[middle])
