"""Builds the status and the warnings of a node in weights mode."""

import math
import statistics
from collections.abc import Callable, Sequence
from functools import partial

import trio
from msgspec.structs import replace

from gossamer.common.formatting import duration
from gossamer.gossip.membership.members import Member
from gossamer.gossip.membership.messages import Heartbeat
from gossamer.gossip.merge.paxos.waiting import GO_ON_ALONE
from gossamer.node.estimates.time_remaining import (
    evaluation_steps,
    steps_skipped,
    until_half_reach,
    until_last_point,
)
from gossamer.node.peers.heartbeat_fields import is_keeper
from gossamer.node.progress.data_sharing import own_reading
from gossamer.node.status import NodeStatus, PeerStatus, Phase
from gossamer.node.weights.merging.tracker import final_losses
from gossamer.node.weights.mode import WeightsMode
from gossamer.node.weights.pacing.adaptive import AdaptivePace

LEFT_OUT_WARNING = 3
"""Warn after this many consecutive merges without this node's contribution. Missing one now and then is normal."""

PhaseOf = Callable[[Heartbeat], str | None]
"""Returns the phase of another member, if its heartbeat shows that it is not training."""


def build_status(
    mode: WeightsMode, common: NodeStatus, members: Sequence[Member], phase_of: PhaseOf
) -> NodeStatus:
    merges = mode.merges
    has_final_weights = (
        mode.rules.is_last_point(mode.merger.chain.current_round.point)
        and merges.arrival is None
        and not merges.problem
    )
    epochs = mode.sharing.epochs_read() if mode.sharing else {}
    status = replace(
        common,
        measuring=mode.node.phase == Phase.MERGING and has_final_weights,
        hours=str(mode.node.options.hours or ""),
        is_keeper=not mode.node.options.trains,
        mixing=mode.schedule.exchanging,
        loss_at_start=merges.loss_at_start,
        curve=mode.recorder.curve.summary(),
        next_point_in_s=mode.recorder.next_point_in_s,
        stop_reason=mode.early_stopping.reason,
        finish=mode.early_stopping.requested(mode.merger),
        last_merge=merges.last,
        last_merge_s_ago=None if merges.last_s is None else trio.current_time() - merges.last_s,
        merges=merges.count,
        pace=mode.pace.status(),
        discarded={
            reason: tokens for reason, tokens in mode.merge_host.progress.discarded.items() if tokens > 0
        },
        unmerged=mode.provenance("anchor").behind if merges.last else None,
        kept_branches=mode.branches.saved.kept,
        arrival=merges.arrival,
        reading=mode.sharing.status() if mode.sharing else None,
        tokens_per_s=common.tokens_per_s * (mode.sharing.step_share if mode.sharing else 1.0),
        peers=list(map(partial(_peer_status, phase_of, epochs), members, common.peers, strict=False)),
    )
    return mode.defense.annotate(mode.exchanges.annotate(status))


def _peer_status(
    phase_of: PhaseOf, epochs: dict[bytes, float], member: Member, common: PeerStatus
) -> PeerStatus:
    common = replace(common, is_keeper=is_keeper(member.heartbeat))
    if claim := member.heartbeat.data:
        common = replace(common, epochs=epochs.get(claim.digest, 0.0), own_reading=own_reading(claim))
    phase = phase_of(member.heartbeat)
    return replace(common, phase=phase) if phase and member.state == "alive" else common


def list_problems(mode: WeightsMode, learning_problem: str, left_out_advice: str = "") -> list[str]:
    if mode.node.contact.reputation.pause_reason:
        return mode.node.contact.problems()
    return [
        mode.rescue.problem,
        "" if mode.has_final_merge() else mode.seats.problem,
        mode.volunteering.problem,
        _absent_share_problem(mode),
        *mode.node.contact.problems(needs_members=mode.node.phase != Phase.FINISHED),
        mode.trainer_problem,
        mode.switch.problem,
        mode.node.pause.problem,
        *mode.defense.problems(),
        *mode.spikes.problems(learning_problem),
        mode.node.stall_problem(),
        mode.pace.speed_limit.problem if isinstance(mode.pace, AdaptivePace) else "",
        mode.slow_merges.problem,
        mode.slow_link.problem,
        mode.pace.problem,
        _left_out_problem(mode.merge_host.progress.merges_missed, left_out_advice),
        mode.merger.member.problem or _waiting_problem(mode) or mode.merger.warning,
        "" if mode.has_final_merge() else mode.arrivals.problem,
        mode.merges.problem,
        mode.standby.problem,
        mode.checkpointer.problem,
        mode.recorder.problem,
        mode.exchanges.problem,
    ]


def _waiting_problem(mode: WeightsMode) -> str:
    """A paused node has nothing to merge alone, and no merge follows the final one."""
    text = "" if mode.has_final_merge() else mode.merges.waiting
    return text.removesuffix(GO_ON_ALONE) if mode.node.pause.is_active else text


def _absent_share_problem(mode: WeightsMode) -> str:
    shares = mode.pace.shares
    if not (shares.waits_only_for_absent and mode.node.phase == Phase.MERGING) or mode.has_final_merge():
        return ""
    last = max(shares.absent, key=lambda each: each.until_s)
    left_s = max(0.0, last.until_s - mode.node.runtime.wall_time_s())
    return (
        f"the run waits up to {duration(left_s)} for member {last.reader[-8:]}, which is offline, paused or"
        f" failing and has read {last.done:.0%} of its share of the data. To end without the rest: gossamer finish"
    )


def _left_out_problem(count: int, advice: str) -> str:
    if count < LEFT_OUT_WARNING:
        return ""
    what = f"the last {count} merges did not include this node's training"
    return f"{what}: it was too late, or was rejected as an outlier" + (advice and f". {advice}")


def run_step(mode: WeightsMode) -> int:
    """Return how far the run is. This member's own steps are fewer if it is slow, joined late or was away."""
    node = mode.node
    if mode.has_final_merge():
        return node.spec.train.steps
    if isinstance(mode.pace, AdaptivePace):
        step = int(mode.pace.swarm().progress.step)
    else:
        others = node.contact.members.latest_heartbeats(trio.current_time())
        step = statistics.median_high([node.step, *(beat.step for _, beat, _ in others)])
    return min(max(step, mode.schedule.merged_step), node.spec.train.steps)


def remaining_s(mode: WeightsMode, held_out_bytes: int | None) -> float | None:
    """Estimate the seconds left for the steps, the final merge and its evaluation. Return None if that is unknown."""
    node, schedule, merges, recorder = mode.node, mode.schedule, mode.merges, mode.recorder
    if node.phase == Phase.FINISHED:
        return 0.0
    members, spec = node.forecasts(), node.spec
    if not members or node.phase not in (Phase.TRAINING, Phase.MERGING):
        return None
    evaluations = len(final_losses(node.options.measures, is_alone=len(members) == 1))
    closing_s = recorder.closing_s(evaluations)
    if closing_s is None:
        closing_s = evaluations * evaluation_steps(spec, held_out_bytes or 0) / members[0].steps_per_s
    closing_s += 0.0 if merges.last is None else merges.last.duration_s
    if node.phase == Phase.MERGING:
        # An overdue final merge may be waiting for a quorum, and nothing predicts how long.
        left_s = closing_s - (trio.current_time() - node.stepped_s)
        return left_s if left_s > 0 else None
    if mode.rules.is_last_point(mode.merger.chain.current_round.point):
        return closing_s or None
    if isinstance(mode.pace, AdaptivePace):
        own, *others = members
        own = own._replace(step=own.step + steps_skipped(node.heartbeat_of(node.contact.local)))
        speed_min = mode.pace.imposed_steps_per_s
        members = [each._replace(steps_per_s=max(each.steps_per_s, speed_min)) for each in (own, *others)]
        steps_s = max(until_half_reach(members, spec.train.steps), mode.pace.shares.seconds_left)
        steps_s = min(steps_s, max(0.0, schedule.deadline.at_s - trio.current_time()))
        return (steps_s + closing_s) or None
    points_left = schedule.merge_points[schedule.points_passed :]
    unmerged_s = math.inf if merges.last_s is None else trio.current_time() - merges.last_s
    return (until_last_point(members, spec, points_left, unmerged_s) + closing_s) or None
