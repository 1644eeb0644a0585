"""The time remaining of a run that merges weights: the steps, the final merge and its evaluation."""

from __future__ import annotations

import math

import trio

from gossamer.node.mode import Mode
from gossamer.node.node import Node
from gossamer.node.time_remaining import evaluation_steps, steps_skipped, until_half_reach, until_last_point
from gossamer.node.weights.evaluation.held_out_curve import CurveRecorder
from gossamer.node.weights.merging.tracker import MergeTracker
from gossamer.node.weights.pacing.schedule import NodeSchedule


def remaining_s(
    node: Node[Mode],
    schedule: NodeSchedule,
    held_out_bytes: int | None,
    merges: MergeTracker,
    recorder: CurveRecorder,
    *,
    is_final: bool,
) -> float | None:
    """Return the estimated seconds until ``node`` is finished, or None if that is unknown.

    ``is_final`` is true once the final merge is committed.
    """
    if node.phase == "finished":
        return 0.0
    members, spec = node.forecasts(), node.spec
    if not members or node.phase not in ("training", "merging"):
        return None
    evaluations = sum(loss in node.options.measures for loss in ("own", "merged"))
    closing_s = recorder.closing_s(evaluations)
    if closing_s is None:
        closing_s = evaluations * evaluation_steps(spec, held_out_bytes or 0) / members[0].steps_per_s
    closing_s += 0.0 if merges.last is None else merges.last.duration_s
    if node.phase == "merging":
        # An overdue final merge may be waiting for a quorum, and nothing predicts how long.
        left_s = closing_s - (trio.current_time() - node.stepped_s)
        return left_s if left_s > 0 else None
    if is_final:
        return closing_s or None
    if spec.schedule.preset == "adaptive":
        own, *others = members
        own = own._replace(step=own.step + steps_skipped(node.heartbeat_of(node.contact.local)))
        return (until_half_reach([own, *others], spec.train.steps) + closing_s) or None
    points_left = schedule.merge_points[schedule.points_passed :]
    unmerged_s = math.inf if merges.last_s is None else trio.current_time() - merges.last_s
    return (until_last_point(members, spec, points_left, unmerged_s) + closing_s) or None
