"""Render a node's status and its table of peers. These functions do no I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence

from rich.console import OverflowMethod
from rich.markup import escape
from rich.table import Table
from rich.text import Text

from gossamer.cli.views.contributions import shares_text
from gossamer.common.formatting import duration as duration
from gossamer.common.formatting import format_bytes, format_decimal_bytes, pluralize, rough_duration
from gossamer.common.system import shell
from gossamer.gossip.presence.names import member_label
from gossamer.node.status import (
    DISCARD_REASONS,
    WAIT_ADVICE,
    CurvePoint,
    DataReading,
    HeldOutCurve,
    JoiningPeer,
    LimitStatus,
    LogStatus,
    MixReport,
    NodeStatus,
    PaceStatus,
    PeerStatus,
    WeightsDownload,
    number_text,
    pause_advice,
    pause_text,
    phase_text,
    remaining_text,
    speed_text,
    steps_text,
)
from gossamer.training.privacy.spent import epsilon_text

MIX_PEERS_SHOWN = 3
ARRIVAL_CELLS = 20
NAMES_SHOWN = 8
_PACE_LIMITS = {
    "steps": "long steps",
    "uplink": "uplink (setting: uplink_share)",
    "disk": "budget for disk writes (setting: disk_bytes_per_day_max)",
    "budget": "data budget (settings: the limits per day and per month)",
    "run_budget": "share of the run's traffic budget",
}

BARS = "▁▂▃▄▅▆▇█"
CELLS_MAX = 16


def plain_table(
    *titles: str,
    right: Collection[str] = (),
    no_wrap: Collection[str] = (),
    overflow: OverflowMethod = "ellipsis",
) -> Table:
    """Return a table without borders. ``right`` and ``no_wrap`` select columns by title."""
    table = Table(box=None, pad_edge=False, header_style="bold")
    for title in titles:
        table.add_column(
            title, justify="right" if title in right else "left", no_wrap=title in no_wrap, overflow=overflow
        )
    return table


def status_text(status: NodeStatus) -> str:
    return "\n".join(labelled(label, text) for label, text in status_lines(status))


def labelled(label: str, text: str) -> str:
    return f"[dim]{label:<7}[/] {text}"


def status_lines(status: NodeStatus) -> list[tuple[str, str]]:
    """Return the ``(label, text)`` pairs of the status screen, in rich markup."""
    own = member_label(status.peer, status.name) if status.peer else status.name
    seen_as = f"  others see: {escape(status.display_name)}" if status.display_name else ""
    lines = [("node", f"{escape(own)}  up {duration(status.uptime_s)}  v{status.version}{seen_as}")]
    if status.phase == "rendezvous":
        lines.append(("run", f"{_run_text(status)}  [bold]rendezvous[/]: introduces members, does not train"))
        lines += _network_lines(status)
    else:
        run, *others = _starting_lines(status) if status.doing else _member_lines(status)
        lines += [run, *([("model", escape(one_line(status.model)))] if status.model else []), *others]
    if status.refusals:
        reasons = ", ".join(f"{reason} {count}" for reason, count in sorted(status.refusals.items()))
        lines.append(("refused", escape(reasons)))
    if status.awaiting_restart:
        changed = escape(", ".join(status.awaiting_restart))
        lines.append(
            ("config", f"awaiting a restart: {changed}    to apply: gossamer stop, then gossamer run")
        )
    lines += [("warn", f"[yellow]{escape(one_line(problem))}[/]") for problem in status.problems]
    return lines


def members_text(status: NodeStatus) -> str:
    counts = Counter(peer.phase or peer.state for peer in status.peers)
    parts = [f"{counts[state]} {state}" for state in _STATE_STYLES if state in counts]
    if not any(peer.state == "alive" for peer in status.peers):
        parts.insert(0, "only this node")
    return ", ".join(parts)


def connected_count(status: NodeStatus) -> int:
    return sum(peer.connected for peer in status.peers)


def parameters_text(parameters: int, trained: int | None = None) -> str:
    """Describe a model's size and, if only part of it is trained, the size of that part."""
    part = "" if trained in (None, parameters) else f"{trained:,} of "
    return f"{part}{parameters:,} parameters"


def progress_text(status: NodeStatus) -> str:
    total = status.steps_total
    return (
        f"step {f'{min(status.progress, total)}/{total}' if total else status.step}  loss {loss(status.loss)}"
        f"  {speed_text(status)}  {pluralize(connected_count(status), 'peer')}"
        f"  up {format_bytes(status.bytes_sent)}  down {format_bytes(status.bytes_received)}"
        f"  {remaining_text(status)}"
    ).rstrip()


def peers_table(
    peers: Sequence[PeerStatus],
    newcomers: Sequence[JoiningPeer] = (),
    *,
    steps_total: int | None = None,
    rows_max: int | None = None,
) -> Table:
    """Return a table with one row per member, followed by ``newcomers``.

    Suspect members come first, then connected ones; ties go to the higher step. With ``rows_max``, the table
    has at most that many rows, and each is truncated to one line.
    """
    one_byte = any(peer.records is not None for peer in peers)
    mode = ("probes", "behind", "influence", "agrees") if one_byte else ("merges", "fetched")
    left = ("peer", "state", "connected", "agrees", "last problem")
    truncate = rows_max is not None
    table = Table(box=None, pad_edge=False, collapse_padding=truncate, header_style="bold")
    for title in ("peer", "state", "connected", "step", "loss", "heard", *mode, "standing", "last problem"):
        table.add_column(
            Text(title, no_wrap=True),
            justify="left" if title in left else "right",
            no_wrap=title != "last problem",
        )
    arriving = {newcomer.peer for newcomer in newcomers}
    for peer in sorted((peer for peer in peers if peer.peer not in arriving), key=_sort_key)[:rows_max]:
        state = "keeper" if peer.is_keeper and peer.state == "alive" else peer.phase or peer.state
        table.add_row(
            Text(member_label(peer.peer, peer.name)),
            f"[{_STATE_STYLES[state]}]{state}[/]",
            _CONNECTED[peer.connected, peer.relay is not None],
            step_cell(peer.step, steps_total),
            loss(peer.loss),
            f"{duration(peer.heard_s_ago)} ago",
            *(_probe_cells(peer) if one_byte else (str(peer.head_height), format_bytes(peer.bytes_pulled))),
            f"{peer.standing:.0f}%",
            Text(
                one_line(peer.last_problem) or "-",
                no_wrap=truncate,
                overflow="ellipsis" if truncate else "fold",
            ),
        )
    for newcomer in newcomers[: None if rows_max is None else rows_max - table.row_count]:
        table.add_row(Text(member_label(newcomer.peer, newcomer.name)), Text(newcomer.stage, "cyan"), "yes")
    return table


def step_cell(step: int, total: int | None) -> str:
    """Format a step for a table, showing steps beyond ``total`` separately."""
    return f"{step:,}" if not total or step <= total else f"{total:,} +{step - total:,}"


def _sort_key(peer: PeerStatus) -> tuple[bool, bool, int, str]:
    return peer.state != "suspect", not peer.connected, -peer.step, peer.peer


_STATE_STYLES = {
    "alive": "green",
    "waiting": "cyan",
    "idle": "cyan",
    "paused": "cyan",
    "keeper": "cyan",
    "finished": "green",
    "suspect": "yellow",
    "gone": "red",
    "left": "dim",
    "banned": "bold red",
}


_CONNECTED = {(True, False): "yes", (True, True): "by relay", (False, False): "no", (False, True): "no"}


def _probe_cells(peer: PeerStatus) -> tuple[str, str, str, str]:
    same = {True: "yes", False: "[bold red]NO[/]", None: "-"}[peer.agrees]
    return f"{peer.records or 0:,}", f"{peer.behind or 0:,}", f"{peer.influence or 0.0:.1%}", same


def logs_table(logs: Sequence[LogStatus]) -> Table:
    numbers = ("batches", "probes", "waiting", "clock")
    table = plain_table("log", "author", *numbers, "last batch", "", right=numbers)
    for log in logs:
        table.add_row(
            log.log[:8],
            short(log.author),
            f"{log.batches:,}",
            f"{log.records:,}",
            f"{log.waiting:,}",
            f"{log.clock:,}",
            log.last[:16],
            "[bold red]forked[/]" if log.forked else "",
        )
    return table


def mix_text(mix: MixReport | None, names: Mapping[str, str] | None = None) -> str:
    """Summarize the last mix: its rule, its peers (by name if in ``names``) and its effect on the variance."""
    if mix is None:
        return "none yet"
    peers = [(names or {}).get(peer, short(peer)) for peer in mix.peers]
    shown = ", ".join(peers[:MIX_PEERS_SHOWN]) + (" ..." if len(peers) > MIX_PEERS_SHOWN else "")
    ratios = f"variance {mix.variance_ratio_before:.2f} -> {mix.variance_ratio_after:.2f}"
    return f"{mix.rule} with {shown} at step {mix.step:,}, {ratios}"


def one_line(text: str) -> str:
    """Collapse ``text``, which may come from a peer, into one line without control characters."""
    # Unlike ``model_text``, this shows invisible characters, with which one name could pass for another.
    line = " ".join(text.split())
    return "".join(char if char.isprintable() else "\N{REPLACEMENT CHARACTER}" for char in line)


def short(peer: str) -> str:
    """Abbreviate a peer id to its last eight characters. The first ones are the same for all peers."""
    return peer[-8:]


def loss(value: float | None) -> str:
    return "-" if value is None else number_text(value)


def _starting_lines(status: NodeStatus) -> list[tuple[str, str]]:
    return [
        ("run", f"{_run_text(status)}  [bold]{status.phase}[/]: {escape(one_line(status.doing))}".lstrip()),
        *_waiting_lines(status),
        ("net", f"sent {format_bytes(status.bytes_sent)}, received {format_bytes(status.bytes_received)}"),
    ]


def _waiting_lines(status: NodeStatus) -> list[tuple[str, str]]:
    """List the members that are ready and those still loading, while training is on hold."""
    lines = []
    if (waiting := status.waiting) is not None:
        lines.append(("ready", f"{len(waiting.ready)} of {waiting.wanted} members{_listed(waiting.ready)}"))
    for stage in sorted({newcomer.stage for newcomer in status.newcomers}):
        labels = [
            member_label(newcomer.peer, newcomer.name)
            for newcomer in status.newcomers
            if newcomer.stage == stage
        ]
        lines.append(("joining", f"{len(labels)} still {stage} the model{_listed(labels)}"))
    return lines if waiting is None else [*lines, ("next", WAIT_ADVICE)]


def _listed(labels: Sequence[str]) -> str:
    more = f" and {len(labels) - NAMES_SHOWN} more" if len(labels) > NAMES_SHOWN else ""
    return escape(f": {', '.join(labels[:NAMES_SHOWN])}{more}") if labels else ""


def _steps_text(status: NodeStatus) -> str:
    if status.phase == "finished":
        return steps_text(status.step, status.steps_total, finished=True)
    text = steps_text(status.progress, status.steps_total)
    return (
        text if status.is_keeper or status.progress == status.step else f"{text} ({status.step:,} taken here)"
    )


def _member_lines(status: NodeStatus) -> list[tuple[str, str]]:
    steps = _steps_text(status)
    stored = format_bytes(status.disk_bytes)
    return [
        (
            "run",
            f"{_run_text(status)}  {steps}  [bold]{phase_text(status)}[/]  {remaining_text(status)}".rstrip(),
        ),
        *([("stop", f"early, because {escape(status.stop_reason)}")] if status.stop_reason else []),
        *((label, escape(one_line(text))) for label, text in (status.result.rows() if status.result else ())),
        *_steward_lines(status),
        *_standby_lines(status),
        *_waiting_lines(status),
        ("train", _training_text(status)),
        *_privacy_lines(status),
        *([("logged", _logged_text(status.logged))] if status.logged else []),
        *([("data", escape(one_line(status.data)))] if status.data else []),
        *([("read", _reading_text(status.reading, status.unit))] if status.reading else []),
        *_exchange_lines(status),
        *([("lost", _discarded_text(status))] if status.discarded else []),
        *(
            (
                "branch",
                f"{pluralize(each.tokens, status.unit)} apart: gossamer export --branch {each.number} --out PATH",
            )
            for each in status.kept_branches
        ),
        *_network_lines(status),
        ("disk", f"{stored} of shared weights  checkpoint at step {status.checkpoint_step:,}"),
        *([("charts", _tensorboard_command(status))] if status.tensorboard_dir else []),
    ]


def _privacy_lines(status: NodeStatus) -> list[tuple[str, str]]:
    texts = [] if status.privacy is None else [status.privacy.text]
    if status.privacy and status.privacy.is_exhausted and status.phase != "finished":
        texts[0] += ", so this node trains no more"
    texts += [
        f"{member_label(peer.peer, peer.name)} {epsilon_text(peer.epsilon)}"
        for peer in status.peers
        if peer.epsilon is not None and status.result is None  # The result lists them.
    ]
    return [("budget", escape(one_line("; ".join(texts))))] if texts else []


def _steward_lines(status: NodeStatus) -> list[tuple[str, str]]:
    rows = [("stewards", status.steward_labels), ("decided", "; ".join(status.steward_decisions))]
    return [(label, escape(one_line(text))) for label, text in rows if text]


def _standby_lines(status: NodeStatus) -> list[tuple[str, str]]:
    lines = [("hours", f"trains {escape(status.hours)}, local time")] if status.hours else []
    if status.pause and not status.is_keeper:
        advice = f"    {pause_advice(status.pause)}" if status.pause.stage == "paused" else ""
        lines.append(("pause", pause_text(status.pause) + advice))
    return lines


def _training_text(status: NodeStatus) -> str:
    size = parameters_text(status.parameters, status.parameters_trained)
    if status.is_keeper:
        return f"never (--no-train); the node keeps and serves the {'probes' if status.records else 'merges'}  {size}"
    if status.phase == "idle":
        return f"no program is training here; the node holds the weights and follows the merges  {size}"
    measured = f"loss {loss(status.loss)} on training data"
    if status.is_custom and status.loss is None:
        measured = "no loss yet (report it with swarm.log(loss=...))"
    elif status.privacy:
        measured = "no loss is measured (see it with gossamer eval)"
    return f"{measured}  {speed_text(status)}  {escape(one_line(status.device))}  {size}"


def _discarded_text(status: NodeStatus) -> str:
    return "; ".join(
        f"{pluralize(tokens, status.unit)} {escape(DISCARD_REASONS.get(reason, reason))}"
        for reason, tokens in sorted(status.discarded.items())
    )


def _logged_text(logged: Mapping[str, float | None]) -> str:
    values = (f"{name} {'nan' if value is None else number_text(value)}" for name, value in logged.items())
    return escape(one_line(", ".join(values)))


def _reading_text(reading: DataReading, unit: str) -> str:
    text = f"{reading.epochs:,.2f} epochs of {pluralize(reading.tokens, unit)}"
    if reading.members > 1:
        text += f", divided among {reading.members:,} members"
    if reading.epochs_max:
        epochs = "epoch" if reading.epochs_max == 1 else "epochs"
        text += f"; the run ends after at most {reading.epochs_max:,g} {epochs}"
    if reading.left_out:
        text += f"; left out so far: {escape(one_line(reading.left_out))}"
    if reading.step_share < 1:
        percent = min(100 * reading.step_share, 99)
        text += f"  trains on {percent:.2g}% of its steps, so as not to memorize so little data"
        text += "; if the model does not learn it, raise the setting small_data_epochs"
    return text


def _tensorboard_command(status: NodeStatus) -> str:
    return escape(shell.join(["tensorboard", "--logdir", status.tensorboard_dir]))


def _run_text(status: NodeStatus) -> str:
    named = f" ({status.run_id[:16]})" if status.run_id else ""
    # Quote the name "run" (from the README's run.toml), which would look like a repeated label.
    name = '"run"' if status.run_name == "run" else escape(status.run_name)
    return f"{name}{named}" + ("  private" if status.private else "")


def _network_lines(status: NodeStatus) -> list[tuple[str, str]]:
    return [
        ("members", f"{members_text(status)}   {connected_count(status)} connected"),
        (
            "net",
            f"sent {format_bytes(status.bytes_sent)}, received {format_bytes(status.bytes_received)}; "
            f"today {format_bytes(status.bytes_sent_today)} and {format_bytes(status.bytes_received_today)}",
        ),
        *(("limit", _limit_text(limit)) for limit in status.traffic_limits),
        *([("reach", reach_text(status))] if status.reach != "unknown" else []),
        *([("router", f"forwards {', '.join(status.mapped)}")] if status.mapped else []),
    ]


def _limit_text(limit: LimitStatus) -> str:
    amounts = f"{format_decimal_bytes(limit.used)} of {format_decimal_bytes(limit.bytes_max)}"
    return f"{amounts} used; renews in {rough_duration(limit.renews_in_s)} ({escape(limit.setting)})"


def reach_text(status: NodeStatus) -> str:
    if status.reach == "public":
        return "others can dial this node"
    if not status.relays:
        return "no peer can dial this node, and no relay has been found yet"
    return f"no peer can dial this node; it is reached through {', '.join(map(short, status.relays))}"


def _exchange_lines(status: NodeStatus) -> list[tuple[str, str]]:
    probes = status.records
    if probes is None:
        names = {peer.peer: member_label(peer.peer, peer.name) for peer in status.peers}
        mix = (
            f"{escape(mix_text(status.last_mix, names))}   {status.mixes} mixes, {status.mixes_failed} failed"
        )
        if status.mixes_one_sided:
            mix += f", {status.mixes_one_sided} one-sided"
        return [
            *([("mix", mix)] if status.mixing else []),
            ("merge", _merge_text(status)),
            *([("pace", pace_text(status.pace))] if status.pace and status.pace.interval_steps else []),
            *_pause_lines(status, names),
            *_held_out_lines(status),
            *(
                [("shares", escape(shares_text(status, status.contributions)))]
                if status.contributions and not status.result
                else []
            ),
            *([("fetch", arrival_text(status.arrival))] if status.arrival is not None else []),
        ]
    backlog = {"unsent": probes.unsent, "waiting": probes.waiting}
    also = "".join(f", {count:,} {what}" for what, count in backlog.items() if count)
    forked = f", {probes.forked} forked" if probes.forked else ""
    alive = sum(peer.state == "alive" for peer in status.peers)
    state = "pending" if probes.state is None else probes.state[:16]
    lines = [
        ("probes", f"{probes.applied:,} applied{also}   {probes.logs} logs{forked}"),
        ("state", f"{state}   {probes.agree} of {alive} other live members agree"),
    ]
    if probes.per_step is not None:
        how = (
            "from two forward passes" if probes.forward_only else "from a gradient, as far as the links allow"
        )
        lines += [
            ("pace", f"{pluralize(probes.per_step, 'probe')} per step, {how}"),
            *_held_out_lines(status),
        ]
    if probes.ceiling is not None:
        text = f"with {probes.ceiling:.0f} peers like this one, applying probes takes as long as probing"
        lines.append(("ceiling", text))
    return lines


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


def _pause_lines(status: NodeStatus, names: Mapping[str, str]) -> list[tuple[str, str]]:
    peer = status.pace.waits_for if status.pace and status.phase == "training" else None
    if peer is None or peer not in names:
        return []
    slowest = escape(names[peer])
    return [
        ("pauses", f"so that the data of {slowest} is learned too; to end the run early: gossamer finish")
    ]


def _merge_text(status: NodeStatus) -> str:
    merge = status.last_merge
    if merge is None:
        return "none yet"
    ago = "" if status.last_merge_s_ago is None else f", {duration(status.last_merge_s_ago)} ago"
    return (
        f"{merge.height}, from {pluralize(len(merge.contributors), 'contributor')}{ago}, "
        f"took {merge.duration_s:.1f} s, weights {merge.weights_hash[:16]}"
    )


def _held_out_lines(status: NodeStatus) -> list[tuple[str, str]]:
    """Show the curve or else the losses on all held-out data, but never both: they are not comparable."""
    if status.result is not None and status.result.loss_after is not None:
        points = status.curve.points if status.curve else []
        return [("curve", sparkline([point.loss for point in points]))] if len(points) > 2 else []
    if status.curve is not None:
        return [("curve", curve_text(status.curve, status.unit))]
    merge = status.last_merge
    measured = {
        "before training": status.loss_at_start,
        "on this node before the last merge": None if merge is None else merge.loss_before,
        "merged": None if merge is None else merge.loss_merged,
    }
    text = ", ".join(f"{loss(value)} {when}" for when, value in measured.items() if value is not None)
    return [("eval", f"held-out loss {text}")] if text else []


def curve_text(curve: HeldOutCurve, unit: str) -> str:
    """Return one line with the curve's shape, its first and latest points, and a clearly better one if there is any."""
    ends = dict.fromkeys([curve.points[0], curve.points[-1]])
    text = f"held-out loss {', '.join(map(_point_text, ends))}"
    if curve.best is not None and (curve.best_is_clear or curve.rising):
        text += f", best {_point_text(curve.best)}"
    shape = f"{sparkline([point.loss for point in curve.points])}  " if len(curve.points) > 1 else ""
    return f"{shape}{text}  (sample of {pluralize(curve.sample_size, unit)})"


def sparkline(values: Sequence[float]) -> str:
    """Draw at least two ``values`` as bars. Of a long series, the ends and evenly spaced values are drawn."""
    cells = min(len(values), CELLS_MAX)
    shown = [values[round(cell * (len(values) - 1) / (cells - 1))] for cell in range(cells)]
    low, span = min(shown), max(shown) - min(shown)
    return "".join(BARS[round((len(BARS) - 1) * (value - low) / span) if span else 0] for value in shown)


def _point_text(point: CurvePoint) -> str:
    return f"{point.loss:.4f} {f'at step {point.step:,}' if point.height else 'before training'}"
