"""A node's schedule: when to train, exchange, merge and finish. It does no I/O.

Training never waits for an exchange: at most one is in flight, and one that becomes due meanwhile is skipped
and counted. The final merge stops all members and includes whatever progress a straggler has made.

Progress is the fraction of inner steps taken. Merge points are numbered from 1, and 0 means that none has passed.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from gossamer.node.progress.deadline import Deadline
from gossamer.training.spec.schedules import is_final_point

POINT_COST_SHARE = 0.75
"""The share of an interval's steps that a node behind the schedule must take, on average, for each merge point."""


@dataclass(frozen=True, slots=True)
class Train:
    """Take up to ``steps_max`` inner steps, then plan again."""

    steps_max: int


@dataclass(frozen=True, slots=True)
class AwaitFinalMerge:
    """All inner steps are taken. Wait for the final merge, or keep training if stragglers need long."""


@dataclass(frozen=True, slots=True)
class Finished:
    """The run is over, and the node only serves other peers."""


@dataclass(frozen=True, slots=True)
class Exchange:
    """Mix ``fragment``, as of ``step``, with the same fragment of some peers."""

    fragment: int
    step: int


class NodeSchedule:
    """One node's schedule. Every ``every_steps`` inner steps (H), it exchanges the next of ``fragments`` fragments."""

    def __init__(
        self,
        *,
        steps_total: int,
        every_steps: int,
        fragments: int,
        merge_points: Sequence[float],
        exchanging: bool,
        follows_rollbacks: bool = False,
    ) -> None:
        self._follows_rollbacks = follows_rollbacks
        self.steps_total = steps_total
        self.merge_points = merge_points
        self.exchanging = exchanging
        self.step = 0
        self.points_passed = 0
        self.deadline = Deadline(steps_total)
        self._steps_spent = 0.0
        """The steps that count for points already passed; see ``is_near``."""
        self.exchanges_skipped = 0
        self._every_steps = every_steps
        self._fragments = fragments
        self._exchange_in_flight = False

    def use_plan(
        self, *, steps_total: int, every_steps: int, merge_points: Sequence[float], point: int
    ) -> None:
        """Follow a plan that begins at ``point``. If either plan has ended, the run goes on from there."""
        was_over = self.is_final(self.points_passed)
        self.steps_total, self._every_steps, self.merge_points = steps_total, every_steps, merge_points
        if was_over or self.is_final(self.points_passed):
            self.points_passed = min(self.points_passed, point)
        at_s, self.deadline = self.deadline.at_s, Deadline(steps_total)
        self.deadline.at_s = at_s

    def resume(self, step: int) -> None:
        self.step = step

    def plan(self) -> Train | AwaitFinalMerge | Finished:
        """Return the training task's next action. The final merge ends training, as no later step would be merged."""
        if self.is_final(self.points_passed):
            return Finished()
        if self.step < self.steps_total:
            to_boundary = self._every_steps - self.step % self._every_steps
            return Train(min(to_boundary, self.steps_total - self.step))
        return Finished() if self.points_passed >= len(self.merge_points) else AwaitFinalMerge()

    def is_final(self, point: int) -> bool:
        return is_final_point(self.merge_points, point)

    @property
    def stage(self) -> tuple[int, int]:
        """The range of steps from the last merge point to the one after the next."""
        first, last = self._progress_at(self.points_passed), self._progress_at(self.points_passed + 2)
        return int(first * self.steps_total), math.ceil(last * self.steps_total)

    @property
    def merged_step(self) -> int:
        """The step of the last merge point that has passed."""
        return round(self._progress_at(self.points_passed) * self.steps_total)

    def trained(self, step: int) -> Exchange | None:
        """Advance to ``step``, and return the exchange that is now due, if any."""
        self.step = step
        if not self.exchanging or step % self._every_steps or step >= self.steps_total:
            return None
        if self._exchange_in_flight:
            self.exchanges_skipped += 1
            return None
        self._exchange_in_flight = True
        return Exchange(fragment=step // self._every_steps % self._fragments, step=step)

    def exchange_ended(self) -> None:
        self._exchange_in_flight = False

    def merge_committed(self, points_passed: int) -> None:
        """Advance to the point of an adopted merge. It goes back only to reopen a run, or if it follows rollbacks."""
        points_passed = min(points_passed, len(self.merge_points))
        reopens = self.is_final(self.points_passed) and not self.is_final(points_passed)
        if reopens or (self._follows_rollbacks and points_passed < self.points_passed):
            self.points_passed = points_passed
            self.deadline.restart()
        elif points_passed > self.points_passed:
            cost = self._cost(points_passed)
            # A surplus carries over, up to one point's cost: the merge itself takes part of the next interval.
            self._steps_spent = min(self.step, max(self._steps_spent + cost, self.step - cost))
            self.points_passed = points_passed

    def _cost(self, point: int) -> float:
        return POINT_COST_SHARE * (self._progress_at(point) - self._progress_at(point - 1)) * self.steps_total

    def _progress_at(self, point: int) -> float:
        if point > len(self.merge_points):
            return 1.0
        return self.merge_points[point - 1] if point > 0 else 0.0

    def is_near(self, point: int, members: Sequence[MemberProgress]) -> bool:
        """Return whether any of ``members`` is at least halfway from the previous point to ``point``.

        A node that joined late or was away stays behind the schedule. For it, the next point (unless it is
        the last) is near as long as it takes most of an interval's steps for each point.
        """
        if not 1 <= point <= len(self.merge_points):
            return False
        before, target = self._progress_at(point - 1), self._progress_at(point)
        is_next = point == self.points_passed + 1 < len(self.merge_points)
        if is_next and self.step - self._steps_spent >= self._cost(point):
            return True
        return any(member.reached((before + target) / 2) for member in members)


class MemberProgress(NamedTuple):
    step: float
    steps_total: int
    steps_per_s: float

    def reached(self, point: float) -> bool:
        return self.step >= point * self.steps_total

    def eta_s(self, point: float) -> float | None:
        """Return the seconds until the member reaches ``point`` at its current speed, or None if that is unknown."""
        missing = point * self.steps_total - self.step
        if missing <= 0:
            return 0.0
        return missing / self.steps_per_s if self.steps_per_s > 0 else None


def has_stragglers(members: Sequence[MemberProgress], *, longer_s: float) -> bool:
    """Return whether any member needs more than ``longer_s`` to reach its last step. Stalled members are ignored."""
    return any((eta := member.eta_s(1.0)) is not None and eta > longer_s for member in members)


class MergeWatch:
    """Decides from the members' advertised progress when a scheduled merge is due.

    A point is due once every live member has reached it. Once half have, the stragglers get 1.5 times the
    time that their advertised speed predicts, plus a floor. At the latest, the merge is due ``wait_s_max``
    after the first member reached the point. A node that knows of other members but sees none alive waits
    that long too, because it may have just started or be cut off.

    Only the last point waits for all members. At other points, a member that is far behind may never catch up and would
    delay every merge, so it contributes what it has. But most members must have trained for about one interval since
    the last merge. Otherwise the fast members would use up the points and leave the others without merges.

    If the leading members leave, the next point may be far away for the rest. They then merge outside the
    schedule, at the usual pace, until they have caught up with it.
    """

    FLOOR_S = 2.0
    SLACK = 1.5
    CLOSE_SHARE = 0.25
    """A member within this share of an interval from a point is always waited for."""
    TRAINED_SHARE = 0.9
    """The share of an interval that counts as a full one, since advertised speeds are inexact."""
    POLL_SHARE = 0.75
    POLL_S_MIN = 0.25
    POLL_S_MAX = 10.0
    POLL_S_WAITING = 1.0

    def __init__(self, points: Sequence[float], *, wait_s_max: float) -> None:
        self._points = tuple(points)
        self._wait_s_max = wait_s_max
        self._point = -1
        self._first_reached_s: float | None = None
        self._deadline_s: float | None = None
        self._due_s: float | None = None
        """When the current point became due."""
        self.alone_until_s: float | None = None
        """The end of the wait if this node has reached the point and sees no other live member; otherwise None."""
        self._since_s = math.inf
        """When the previous point became due, as far as observed. Training since then counts toward the next merge."""

    def due(
        self, points_passed: int, members: Sequence[MemberProgress], now_s: float, *, others_known: bool
    ) -> bool:
        """Return whether the point after ``points_passed`` is due. ``members`` are the live ones, with this node."""
        self.alone_until_s = None
        if points_passed >= len(self._points):
            return False
        if points_passed != self._point:
            self._point, self._first_reached_s, self._deadline_s = points_passed, None, None
            self._since_s, self._due_s = self._due_s or now_s, None
        due = self._is_due(members, now_s, others_known=others_known)
        if due and self._due_s is None:
            self._due_s = now_s
        return due

    def _is_due(self, members: Sequence[MemberProgress], now_s: float, *, others_known: bool) -> bool:
        point = self._points[self._point]
        missing = [member for member in members if not member.reached(point)]
        arrived = len(members) - len(missing)
        if not arrived:
            return False
        waits_for_others = others_known and len(members) == 1
        if not missing and not waits_for_others:
            return True
        if self._first_reached_s is None:
            self._first_reached_s = now_s
        if self._point + 1 < len(self._points):
            interval = point - (self._points[self._point - 1] if self._point else 0.0)
            missing = [member for member in missing if member.reached(point - self.CLOSE_SHARE * interval)]
            if (
                not missing
                and not waits_for_others
                and self._have_trained(members, interval, now_s - self._since_s)
            ):
                return True
        if self._deadline_s is None and 0 < len(missing) <= arrived:
            self._deadline_s = now_s + self._straggler_timeout_s(missing, point)
        cap_s = self._first_reached_s + self._wait_s_max
        if waits_for_others and now_s < cap_s:
            self.alone_until_s = cap_s
        return now_s >= min(cap_s, self._deadline_s if self._deadline_s is not None else cap_s)

    def extra_due(self, points_passed: int, members: Sequence[MemberProgress], unmerged_s: float) -> bool:
        """Return whether an unscheduled merge is due, ``unmerged_s`` seconds after the last merge.

        ``members`` begins with this node. To avoid competing proposals, members that are further ahead go first.
        """
        if not self._all_lag(points_passed, members) or not any(member.steps_per_s > 0 for member in members):
            return False
        interval = self._points[points_passed] - self._points[points_passed - 1]
        ahead = sum(member.step > members[0].step for member in members)
        return self._have_trained(members, interval, unmerged_s - min(ahead * self.FLOOR_S, self._wait_s_max))

    def _all_lag(self, points_passed: int, members: Sequence[MemberProgress]) -> bool:
        """Return whether the run is unfinished and no member has reached the last point that was passed."""
        if not 0 < points_passed < len(self._points):
            return False
        return not any(member.reached(self._points[points_passed - 1]) for member in members)

    def _have_trained(self, members: Sequence[MemberProgress], interval: float, seconds: float) -> bool:
        """Return whether most training members advance by about ``interval``, a share of the run, in ``seconds``."""
        training = [member for member in members if member.steps_per_s > 0 and not member.reached(1.0)]
        needed = self.TRAINED_SHARE * interval
        enough = [m for m in training if m.steps_per_s * seconds >= needed * m.steps_total]
        return not training or 2 * len(enough) > len(training)

    def passed(self, points_passed: int, members: Sequence[MemberProgress]) -> int:
        """Return the furthest point that most members (all, for the final one) have reached, at least the next."""
        passed = points_passed + 1
        while passed < len(self._points):
            arrived = sum(member.reached(self._points[passed]) for member in members)
            last = passed + 1 == len(self._points)
            if arrived < len(members) if last else 2 * arrived <= len(members):
                break
            passed += 1
        return passed

    def pause_s(self, points_passed: int, members: Sequence[MemberProgress]) -> float:
        """Return how long to sleep before the next check: until the fastest member may reach the next point.

        Once a member has reached it, checks are frequent, because the set of live members may change at any time.
        """
        if points_passed >= len(self._points):
            return self.POLL_S_MAX
        if self._all_lag(points_passed, members):
            return self.POLL_S_WAITING
        etas = [member.eta_s(self._points[points_passed]) for member in members]
        if 0.0 not in etas:
            earliest_s = min((eta for eta in etas if eta is not None), default=0.0)
            return min(max(self.POLL_SHARE * earliest_s, self.POLL_S_MIN), self.POLL_S_MAX)
        missing_s = [eta for eta in etas if eta]
        if not missing_s:
            return self.POLL_S_WAITING
        return min(max(self.POLL_SHARE * max(missing_s), self.POLL_S_MIN), self.POLL_S_WAITING)

    def _straggler_timeout_s(self, missing: Sequence[MemberProgress], point: float) -> float:
        etas = [member.eta_s(point) for member in missing]
        if any(eta is None for eta in etas):
            return self._wait_s_max
        return self.FLOOR_S + self.SLACK * max(eta for eta in etas if eta is not None)
