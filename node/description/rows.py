"""Everything that users see of a node, as labelled rows. A view decides only where each kind of row goes."""

from collections.abc import Callable, Mapping, Sequence
from typing import Literal, NamedTuple

from gossamer.common.coverage import WHOLE_RUN, apart_text, coverage_text, epoch_limit_text, epochs_text
from gossamer.common.formatting import (
    duration,
    format_bytes,
    format_decimal_bytes,
    pluralize,
    rough_duration,
)
from gossamer.common.system import shell
from gossamer.common.visible_text import visible
from gossamer.gossip.presence.names import member_label
from gossamer.node.description.texts import (
    arrival_text,
    better_merge_text,
    connected_count,
    contributor_label,
    curve_text,
    finish_text,
    loss,
    members_text,
    mix_text,
    next_point_text,
    one_line,
    pace_text,
    parameters_text,
    reach_text,
    shares_text,
    sparkline,
    unmerged_text,
)
from gossamer.node.status import (
    DISCARD_REASONS,
    WAIT_ADVICE,
    DataReading,
    LimitStatus,
    NodeStatus,
    device_text,
    number_text,
    pause_advice,
    pause_text,
    speed_text,
)
from gossamer.training.privacy.spent import epsilon_text

NAMES_SHOWN = CHANGES_SHOWN = 8

Kind = Literal["result", "state", "detail", "warning"]
Lines = list[tuple[str, str]]


class Row(NamedTuple):
    kind: Kind
    label: str
    text: str
    """It may quote other members, and may suggest commands that still need ``--home``."""
    quote: str = ""
    """A user's own words, which follow ``text``. Nothing in them is a command, and they have their own direction."""
    after: str = ""

    def whole(self, adapt_commands: Callable[[str], str] = str) -> str:
        return adapt_commands(self.text) + self.quote + self.after


def status_rows(status: NodeStatus) -> list[Row]:
    if status.phase == "rendezvous":
        rows = _rows("detail", _network_lines(status))
    elif status.doing:
        traffic = f"sent {format_bytes(status.bytes_sent)}, received {format_bytes(status.bytes_received)}"
        rows = [*_rows("state", _waiting_lines(status)), Row("detail", "net", traffic)]
    else:
        rows = [
            *result_rows(status),
            *_steward_rows(status),
            *_rows("state", _state_lines(status)),
            *_interim_rows(status),
            *_rows("detail", _detail_lines(status)),
        ]
    return [*rows, *_rows("detail", _node_lines(status)), *warning_rows(status)]


def stored_rows(status: NodeStatus) -> list[Row]:
    """Return the rows that still hold when the node has stopped."""
    resume = [] if status.phase == "finished" else [("next", _resume_text(status))]
    if not (resume or status.is_custom or status.is_keeper) and (
        status.result is None or status.result.loss_after is None
    ):
        resume = [("next", "to measure the final model and get a verdict: gossamer run")]
    state = [*_privacy_lines(status), *_export_lines(status), *resume]
    return [
        *result_rows(status),
        *_steward_rows(status),
        *_rows("state", state),
        *_interim_rows(status),
        *warning_rows(status),
    ]


def result_rows(status: NodeStatus) -> list[Row]:
    result = status.result
    lines = [("early", f"it stopped because {status.stop_reason}")] if status.stop_reason else []
    lines += result.rows() if result else []
    if status.measuring:
        lines.append(("pending", "the result is still being measured"))
    elif status.phase == "finished":
        if status.pause and not status.is_keeper and (result is None or result.loss_after is None):
            lines.append(
                ("paused", "the final model is not measured during a pause; to measure it: gossamer resume")
            )
        lines += [("read", coverage_text(epochs.items()))] if (epochs := epochs_read(status)) else []
    return _rows("result", lines)


def _interim_rows(status: NodeStatus) -> list[Row]:
    return _rows("result", status.interim.rows()) if status.interim else []


def warning_rows(status: NodeStatus) -> list[Row]:
    missing = status.contributions.finished_without if status.contributions else ()
    texts = [f"this node {apart_text(missing)}"] if missing else []
    return [Row("warning", "warn", text) for text in (*texts, *status.problems)]


def epochs_read(status: NodeStatus) -> dict[str, float]:
    members = status.contributions.members if status.contributions else ()
    epochs = {contributor_label(each, status): each.epochs for each in members if each.epochs is not None}
    if not status.shares_data:
        return epochs
    whole = max(epochs.values(), default=status.reading.epochs if status.reading else 0.0)
    return {WHOLE_RUN: whole} if whole else {}


def _rows(kind: Kind, lines: Lines) -> list[Row]:
    return [Row(kind, label, text) for label, text in lines]


def _resume_text(status: NodeStatus) -> str:
    return f"to resume the run{', start your program again' if status.is_custom else ': gossamer run'}"


def _state_lines(status: NodeStatus) -> Lines:
    return [
        *_finish_lines(status),
        *_standby_lines(status),
        *_waiting_lines(status),
        *_privacy_lines(status),
    ]


def _detail_lines(status: NodeStatus) -> Lines:
    reading = status.reading
    if reading and status.phase == "finished" and not reading.left_out:
        reading = None  # The result says what was read.
    return [
        ("train", _training_text(status)),
        *([("card", status.card.text)] if status.card else []),
        *([("logged", _logged_text(status.logged))] if status.logged else []),
        *([("data", one_line(status.data))] if status.data else []),
        *([("read", _reading_text(reading, status.unit))] if reading else []),
        *_exchange_lines(status),
        *_export_lines(status),
        *([("lost", _discarded_text(status))] if status.discarded else []),
        *(
            (
                "branch",
                f"{pluralize(each.tokens, status.unit)} apart: gossamer export --branch {each.number} --out PATH",
            )
            for each in status.kept_branches
        ),
        *_network_lines(status),
        (
            "disk",
            f"{format_bytes(status.disk_bytes)} of shared weights  checkpoint at step {status.checkpoint_step:,}",
        ),
        *([("charts", _tensorboard_command(status))] if status.tensorboard_dir else []),
    ]


def _export_lines(status: NodeStatus) -> Lines:
    """Say what ``gossamer export`` would warn of."""
    curve, texts = status.curve, []
    if curve and curve.best and curve.best_is_clear:
        texts.append(better_merge_text(curve.best, curve.points[-1]))
    if status.unmerged:
        texts.append(unmerged_text(status.unmerged))
    return [("export", text) for text in texts]


def _node_lines(status: NodeStatus) -> Lines:
    lines = []
    if status.refusals:
        reasons = (f"{reason} {count}" for reason, count in sorted(status.refusals.items()))
        keyless = "; nodes without the swarm key cannot give a name, and need a new invite: gossamer invite"
        lines.append(("refused", ", ".join(reasons) + keyless * ("swarm-key" in status.refusals)))
    if changed := ", ".join(status.awaiting_restart):
        lines.append(
            ("config", f"awaiting a restart: {changed}    to apply: gossamer stop, then gossamer run")
        )
    return lines


def _waiting_lines(status: NodeStatus) -> Lines:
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
    return f": {', '.join(labels[:NAMES_SHOWN])}{more}" if labels else ""


def _privacy_lines(status: NodeStatus) -> Lines:
    texts = [] if status.privacy is None else [f"{status.privacy.text}; {status.privacy.left:.2f} left"]
    if status.privacy and status.privacy.is_exhausted and status.phase != "finished":
        texts[0] += ", so this node trains no more"
    texts += [
        f"{member_label(peer.peer, peer.name)} {epsilon_text(peer.epsilon)}"
        for peer in status.peers
        if peer.epsilon is not None and status.result is None  # The result lists them.
    ]
    return [("budget", one_line("; ".join(texts)))] if texts else []


def _steward_rows(status: NodeStatus) -> list[Row]:
    lines = [("stewards", status.steward_labels), ("decided", "; ".join(status.steward_decisions))]
    rows = _rows("state", [(label, one_line(text)) for label, text in lines if text])
    if notice := status.notice:
        author, age = one_line(status.notice_author), f" ({duration(notice.age_s)} ago)"
        rows.append(Row("state", "notice", f"{author}: ", visible(notice.text), age))
    if askers := status.finish_askers:
        rows.append(Row("state", "finish", "asked for by ", one_line(askers)))
    return rows + [Row("state", "plan", "", one_line(each.text)) for each in status.changes[-CHANGES_SHOWN:]]


def _finish_lines(status: NodeStatus) -> Lines:
    votes = status.finish
    if not (votes and votes.votes) or status.stop_reason or status.measuring or status.phase == "finished":
        return []
    texts = [] if votes.by_steward else [finish_text(votes)]  # The stewards' decisions have their own row.
    if votes.ends_in_s and status.is_all_paused:
        texts.append("the learning rate decays only while a member trains: gossamer resume")
    return [("finish", text) for text in texts]


def _standby_lines(status: NodeStatus) -> Lines:
    lines = [("hours", f"trains {status.hours}, local time")] if status.hours else []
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
    advice = ""
    if status.is_custom and status.loss is None:
        measured = "no loss yet (report it with swarm.log(loss=...))"
    elif status.privacy:
        measured, advice = "no loss is measured", "    to see it: gossamer eval"
    if status.learning_rate is not None and status.gradient_norm is not None:
        advice += f"  learning rate {status.learning_rate:.3g}  gradient norm {status.gradient_norm:.3g}"
    return f"{measured}  {speed_text(status)}  {one_line(device_text(status))}  {size}{advice}"


def _discarded_text(status: NodeStatus) -> str:
    return "; ".join(
        f"{pluralize(tokens, status.unit)} {DISCARD_REASONS.get(reason, reason)}"
        for reason, tokens in sorted(status.discarded.items())
    )


def _logged_text(logged: Mapping[str, float | None]) -> str:
    values = (f"{name} {'nan' if value is None else number_text(value)}" for name, value in logged.items())
    return one_line(", ".join(values))


def _reading_text(reading: DataReading, unit: str) -> str:
    text = f"{epochs_text(reading.epochs)} of {pluralize(reading.tokens, unit)}"
    if unit == "record":
        text += " (the rounded number that other members see)"
    if reading.members > 1:
        text += f", divided among {reading.members:,} members"
    if reading.epochs_max:
        text += f"; the run ends after at most {epoch_limit_text(reading.epochs_max)}"
    if reading.left_out:
        text += f"; left out so far: {one_line(reading.left_out)}"
    if reading.step_share < 1:
        share = min(100 * reading.step_share, 99)
        text += f"  trains on {share:.2g}% of its steps, so as not to memorize so little data"
        text += "; if the model does not learn it, raise the setting small_data_epochs"
    return text


def _tensorboard_command(status: NodeStatus) -> str:
    return shell.join(["tensorboard", "--logdir", status.tensorboard_dir])


def _network_lines(status: NodeStatus) -> Lines:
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
    return f"{amounts} used; renews in {rough_duration(limit.renews_in_s)} ({limit.setting})"


def _exchange_lines(status: NodeStatus) -> Lines:
    probes = status.records
    if probes is None:
        names = {peer.peer: member_label(peer.peer, peer.name) for peer in status.peers}
        mix = f"{mix_text(status.last_mix, names)}   {status.mixes} mixes, {status.mixes_failed} failed"
        if status.mixes_one_sided:
            mix += f", {status.mixes_one_sided} one-sided"
        return [
            *([("mix", mix)] if status.mixing else []),
            ("merge", _merge_text(status)),
            *([("pace", pace_text(status.pace))] if status.pace and status.pace.interval_steps else []),
            *_pause_lines(status, names),
            *_held_out_lines(status),
            *(
                [("shares", shares_text(status, status.contributions))]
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


def _pause_lines(status: NodeStatus, names: Mapping[str, str]) -> Lines:
    peer = status.pace.waits_for if status.pace and status.phase == "training" else None
    if peer is None or peer not in names:
        return []
    slowest = names[peer]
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


def _held_out_lines(status: NodeStatus) -> Lines:
    """Show the curve or else the losses on all held-out data, but never both: they are not comparable."""
    if status.result is not None and status.result.loss_after is not None:
        points = status.curve.points if status.curve else []
        return [("curve", sparkline([point.loss for point in points]))] if len(points) > 2 else []
    if status.curve is not None:
        texts = curve_text(status.curve, status.unit), next_point_text(status)
        return [("curve", "; ".join(filter(None, texts)))]
    merge = status.last_merge
    measured = {
        "before training": status.loss_at_start,
        "on this node before the last merge": None if merge is None else merge.loss_before,
        "merged": None if merge is None else merge.loss_merged,
    }
    text = ", ".join(f"{loss(value)} {when}" for when, value in measured.items() if value is not None)
    return [("eval", f"held-out loss {text}")] if text else []
