"""Phrases about a node and its run."""

import re
from collections import Counter
from collections.abc import Mapping, Sequence

from gossamer.common.formatting import (
    duration,
    percent,
    pluralize,
    rough_duration,
)
from gossamer.common.visible_text import visible
from gossamer.gossip.presence.names import member_label
from gossamer.node.status import (
    Contributions,
    CurvePoint,
    FinishVotes,
    HeldOutCurve,
    MemberContribution,
    MixReport,
    NodeStatus,
    PaceStatus,
    PeerStatus,
    WeightsDownload,
    number_text,
)

MIX_PEERS_SHOWN = 3
ARRIVAL_CELLS = 20
_PACE_LIMITS = {
    "steps": "long steps",
    "uplink": "uplink (setting: uplink_share)",
    "disk": "budget for disk writes (setting: disk_bytes_per_day_max)",
    "budget": "data budget (settings: the limits per day and per month)",
    "run_budget": "share of the run's traffic budget",
}
BARS = "▁▂▃▄▅▆▇█"
CELLS_MAX = 16
LATE_POINT_S = 30.0
SHARES_SHOWN = 4
SHOWN_STATES = (
    "training",
    "waiting",
    "idle",
    "paused",
    "keeper",
    "finished",
    "suspect",
    "gone",
    "left",
    "banned",
)


def member_state(peer: PeerStatus) -> str:
    if peer.state != "alive":
        return peer.state
    return "keeper" if peer.is_keeper else peer.phase or "training"


def run_progress_text(status: NodeStatus) -> str:
    """A run's schedule is divided among its members, and shortened by ``finish``, so it is not counted in steps."""
    own = f"{pluralize(status.earlier_steps + status.step, 'step')} taken here"
    if not status.steps_total or status.phase == "finished":
        return own
    run = f"{percent(min(status.progress, status.steps_total), status.steps_total)}% of the run"
    return run if status.is_keeper else f"{run}, {own}"


def weights_text(which: str | None, status: NodeStatus) -> str:
    """Name the weights that ``which`` selects at the time of ``status``."""
    if which == "base":
        return "the weights before training"
    if which == "best" and status.curve and status.curve.best:
        best = status.curve.best
        name = f"the merge at step {best.step:,}" if status.changes else f"merge {best.height:,}"
        return f"{name}, which had the lowest held-out loss"
    if status.phase == "finished":
        return "the final weights"
    merge = status.last_merge.height if status.last_merge else status.merges
    weights = f"merge {merge:,}" if which == "anchor" and merge else "this node's own weights"
    return f"{weights}, at {run_progress_text(status)}"


def better_merge_text(best: CurvePoint, latest: CurvePoint) -> str:
    return (
        f"an earlier merge is better: the held-out loss was {best.loss:.4f} at step {best.step:,},"
        f" and has risen to {latest.loss:.4f} at step {latest.step:,}"
    )


def unmerged_text(unmerged: Mapping[str, int]) -> str:
    return f"the last merge lacks about {unmerged['steps']:,} of the {unmerged['of']:,} steps that this node has taken"


def one_line(text: str) -> str:
    """Collapse ``text``, which may come from a peer, into one line without control characters. No-break spaces stay."""
    return visible(re.sub(r"[^\S\xa0\u202f]+", " ", text).strip())


def short(peer: str) -> str:
    """Abbreviate a peer id to its last eight characters. The first ones are the same for all peers."""
    return peer[-8:]


def loss(value: float | None) -> str:
    return "-" if value is None else number_text(value)


def members_text(status: NodeStatus) -> str:
    counts = Counter(map(member_state, status.peers))
    parts = [f"{counts[state]} {state}" for state in SHOWN_STATES if state in counts]
    if not any(peer.state == "alive" for peer in status.peers):
        parts.insert(0, "only this node")
    if status.newcomers:
        parts.append(f"{len(status.newcomers)} on the way")
    return ", ".join(parts)


def connected_count(status: NodeStatus) -> int:
    return sum(peer.connected for peer in status.peers)


def parameters_text(parameters: int, trained: int | None = None) -> str:
    """Describe a model's size and, if only part of it is trained, the size of that part."""
    part = "" if trained in (None, parameters) else f"{trained:,} of "
    return f"{part}{parameters:,} parameters"


def mix_text(mix: MixReport | None, names: Mapping[str, str] | None = None) -> str:
    """Summarize the last mix: its rule, its peers (by name if in ``names``) and its effect on the variance."""
    if mix is None:
        return "none yet"
    peers = [(names or {}).get(peer, short(peer)) for peer in mix.peers]
    shown = ", ".join(peers[:MIX_PEERS_SHOWN]) + (" ..." if len(peers) > MIX_PEERS_SHOWN else "")
    ratios = f"variance {mix.variance_ratio_before:.2f} -> {mix.variance_ratio_after:.2f}"
    return f"{mix.rule} with {shown} at step {mix.step:,}, {ratios}"


def reach_text(status: NodeStatus) -> str:
    if status.reach == "public":
        return "others can dial this node"
    if not status.relays:
        return "no peer can dial this node, and no relay has been found yet"
    return f"no peer can dial this node; it is reached through {', '.join(map(short, status.relays))}"


def arrival_text(arrival: WeightsDownload) -> str:
    filled = ARRIVAL_CELLS * arrival.received // arrival.total
    bar = "█" * filled + "░" * (ARRIVAL_CELLS - filled)
    holders = f", from {pluralize(len(arrival.holders), 'member')}" if arrival.holders else ""
    return f"{bar}  {arrival.text}{holders}"


def pace_text(pace: PaceStatus) -> str:
    """Say how often the swarm merges and, if this node is what limits it, which setting changes that."""
    text = f"a merge every {pluralize(max(1, round(pace.interval_steps)), 'step')}"
    cause = _PACE_LIMITS[pace.own_limit]
    if pace.is_slow:
        return f"{text}; this node joins fewer of them because of its {cause}"
    if pace.own_limit != "steps" and pace.own_interval_s >= max(pace.interval_s, 1.0):
        return f"{text}, limited by this node's {cause}"
    return text


def curve_text(curve: HeldOutCurve, unit: str) -> str:
    """Return one line with the curve's shape, its first and latest points, and a clearly better one if there is any."""
    ends = dict.fromkeys([curve.points[0], curve.points[-1]])
    text = f"held-out loss {', '.join(map(_point_text, ends))}"
    if curve.best is not None and (curve.best_is_clear or curve.rising):
        text += f", best {_point_text(curve.best)}"
    shape = f"{sparkline([point.loss for point in curve.points])}  " if len(curve.points) > 1 else ""
    return f"{shape}{text}  (sample of {pluralize(curve.sample_size, unit)})"


def next_point_text(status: NodeStatus) -> str:
    """Explain a long gap in the held-out curve."""
    is_late = status.phase == "training" and status.next_point_in_s >= LATE_POINT_S
    return f"next point in about {rough_duration(status.next_point_in_s)}" if is_late else ""


def sparkline(values: Sequence[float]) -> str:
    """Draw at least two ``values`` as bars. Of a long series, the ends and evenly spaced values are drawn."""
    cells = min(len(values), CELLS_MAX)
    shown = [values[round(cell * (len(values) - 1) / (cells - 1))] for cell in range(cells)]
    low, span = min(shown), max(shown) - min(shown)
    return "".join(BARS[round((len(BARS) - 1) * (value - low) / span) if span else 0] for value in shown)


def _point_text(point: CurvePoint) -> str:
    return (
        f"{point.loss:.4f} {f'at step {point.step:,}' if point.height or point.step else 'before training'}"
    )


def shares_text(status: NodeStatus, contributions: Contributions) -> str:
    """Return one line of plain text with this node's share of the merges and the largest other shares."""
    members = sorted(contributions.members, key=lambda member: member.peer != status.peer)[:SHARES_SHOWN]
    shares = [f"{contributor_label(member, status)} {member.share:.0%}" for member in members]
    more = contributions.member_count - len(members)
    others = f" (and {more:,} more)" if more else ""
    return f"{', '.join(shares)} of the training{others} in {contributions.scope}"


def contributor_label(member: MemberContribution, status: NodeStatus) -> str:
    return "this node" if member.peer == status.peer else member_label(member.peer, member.name)


def finish_text(answer: FinishVotes, option: str = "") -> str:
    agreed = f"the run ends within {duration(answer.ends_in_s)}" if answer.ends_in_s else ""
    if (missing := answer.votes_needed - answer.votes) <= 0:
        if not agreed:
            return "the run ends as soon as the members have combined their last steps"
        return f"{agreed}, once its learning rate has decayed; to end it at once: gossamer finish --now"
    if answer.by_steward:
        return "the run continues to its planned end"
    state = f"{agreed}; to end it sooner" if agreed else "the run continues; to end it"
    return f"{state}, {pluralize(missing, 'more member')} must run: gossamer finish{option}"
