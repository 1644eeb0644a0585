"""Keeps the schedule of a run with stewards from advancing implausibly fast.

Members' claims of steps and tokens cannot be checked, and cheap identities could use up the schedule with them. So a
steward's node signs a limit from its own speed, which every member observes, also while that steward is offline. It
renews the limit from the run's present point, so that slow periods build up no credit.
"""

import math

import trio

from gossamer.gossip.stewards.messages import LimitPace
from gossamer.gossip.stewards.stewardship import DAY_S, Stewardship
from gossamer.node.weights.pacing.schedule import MemberProgress, NodeSchedule
from gossamer.training.spec.run_spec import RunSpec

LEAD = 8
"""The schedule may advance this many times as fast as the steward takes steps. Honest cards differ that much."""
SHARED_DATA_LEAD = 64
"""The same if all members' tokens count: a full swarm of machines that are twice as fast as the steward's."""
RENEWAL_S = 60.0
FASTER = 1.25
"""A steward that has become this much faster raises the limit at once."""
HELD_WARNING_S = 120.0


class SpeedLimit:
    def __init__(self, spec: RunSpec, stewardship: Stewardship, schedule: NodeSchedule) -> None:
        self._stewardship = stewardship
        self._schedule = schedule
        self._points = len(schedule.merge_points)
        self._steps_per_point = schedule.steps_total / self._points
        self._lead = SHARED_DATA_LEAD if spec.shared_data and spec.shared_data.epochs else LEAD
        self._held_since_s = math.inf

    def step_max(self, ahead_s: float = 0.0) -> float:
        """Return the furthest step that the run may have reached in ``ahead_s``, or infinity if it may end by then."""
        point = max(self._stewardship.point_max(self._points, ahead_s), self._schedule.points_passed)
        # The margin keeps rounding from turning a point that has passed into the one before.
        return (point + 1e-6) * self._steps_per_point if point < self._points else math.inf

    def applied_to(self, progress: MemberProgress) -> MemberProgress:
        step_max = self.step_max()
        if progress.step < step_max:
            return progress
        steps_per_s = min(progress.steps_per_s, self.step_max(ahead_s=1.0) - step_max)
        return MemberProgress(step_max, progress.steps_total, steps_per_s)

    def note_progress(self, step: float) -> None:
        is_held = step + self._steps_per_point >= self.step_max()
        self._held_since_s = min(self._held_since_s, trio.current_time()) if is_held else math.inf

    @property
    def problem(self) -> str:
        if not self._stewardship.is_steward or trio.current_time() < self._held_since_s + HELD_WARNING_S:
            return ""
        return (
            f"the members report over {self._lead} times this machine's speed, which cannot be checked, so the run"
            " takes longer than they claim. If they are honest, set its end: gossamer finish --in TIME"
            "    If not: gossamer peers block PEER"
        )

    def renew(self, steps_per_s: float, *, from_point: int | None) -> None:
        """Sign a new limit if this node is a steward, and one is due.

        ``from_point`` is the highest point that the run can have reached, or None if this node may be out of date.
        """
        stewardship = self._stewardship
        if not (stewardship.is_steward and steps_per_s):
            return
        rate = math.ceil(self._lead * steps_per_s / self._steps_per_point * DAY_S)
        point = int(min(self._points, stewardship.point_max(self._points)))
        if (limit := stewardship.known.latest(LimitPace)) is None:
            is_due = from_point is not None
        else:
            is_old = stewardship.age_s(limit.decision) > RENEWAL_S
            is_due = rate > FASTER * limit.choice.points_per_day or (is_old and from_point is not None)
            rate = max(rate, limit.choice.points_per_day)  # Another steward may be faster.
        if is_due:
            point = point if from_point is None else min(point, from_point)
            stewardship.decide(LimitPace(point=point, points_per_day=rate))
