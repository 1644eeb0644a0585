"""The final report of a testnet: held-out losses before and after the merge, and whether the weights agree.

The report is computed from the nodes' last statuses. This module does no I/O.
"""

from collections import Counter
from collections.abc import Sequence

import msgspec
from rich.console import Group, RenderableType
from rich.markup import escape
from rich.table import Table
from rich.text import Text

from gossamer.cli.testnet.live_view import NodeRow
from gossamer.cli.views.advice import CommandTarget
from gossamer.cli.views.model_text import model_text
from gossamer.cli.views.status import plain_table
from gossamer.common.errors import GossamerError
from gossamer.common.formatting import duration, format_bytes
from gossamer.node.description.texts import loss, one_line
from gossamer.node.status import NodeStatus


class WeightsDiffer(GossamerError):
    """The nodes of a testnet ended with different merged weights, or with none."""


class NodeResult(msgspec.Struct, frozen=True, kw_only=True):
    """The final state of a swarm node. Losses are held-out cross-entropy per byte, token or example."""

    name: str
    peer: str
    state: str
    steps: int
    loss_before: float | None
    """The loss just before the node adopted the merged weights."""
    loss_merged: float | None
    weights_hash: str | None
    record: str | None
    contributed: bool
    bytes_sent: int
    bytes_received: int
    restarts: int


class AloneResult(msgspec.Struct, frozen=True, kw_only=True):
    """The final state of a baseline node, which did the whole job alone."""

    name: str
    part: str
    """Empty, unless a release before 0.10 trained it on a part of the data."""
    steps: int
    loss: float | None = None
    """Of the weights that it would export."""


class FinalReport(msgspec.Struct, frozen=True, kw_only=True):
    schema: int = 1
    run_name: str
    run_id: str
    seconds: float
    nodes: list[NodeResult]
    alone: list[AloneResult]
    start_loss: float | None = None
    """The loss of the pretrained model, or None if the run started from scratch."""
    merged_loss: float | None
    difference: float | None = None
    """``merged_loss`` minus the mean loss of the baselines."""
    margin: float | None = None
    """Half the width of its 95% confidence interval, which covers only the choice of the held-out data."""
    logged: dict[str, dict[str, float | None]] = {}
    """By node, the last of each value that its program has logged."""
    weights_hash: str | None
    """The hexadecimal BLAKE3 hash of the merged weights that most nodes hold."""
    weights_agree: bool
    """True if every finished node holds these weights, with the same merge record."""
    record: str | None
    """The merge record of these weights or, in one-byte mode, the digest of the version vector."""
    records: int | None = None
    """In one-byte mode, the number of probes applied to the weights."""
    held_out_bytes: int | None = None
    held_out_digest: str | None = None
    sample: str | None = None
    exported: str | None = None
    exported_bytes: int | None = None
    stop_reason: str = ""
    """Why the run ended before its last step; empty if it did not."""
    warnings: list[str] = []
    """The problems that the first node reports at the end, such as a rising held-out loss."""
    real_run: str = ""
    """The command that starts the same job outside a testnet; empty for the built-in demo."""
    estimate: str = ""
    """The command that estimates the job's worth on separate machines."""


def build_report(rows: Sequence[NodeRow], *, run_id: str, seconds: float) -> FinalReport:
    """Build the report from up-to-date ``rows``. Fields that need a further request to a node are left as None."""
    nodes = [_node_result(row) for row in rows if not row.alone]
    up = [node for node in nodes if node.state == "finished"]
    ends = Counter((node.record, node.weights_hash) for node in up if node.record is not None)
    (record, weights_hash), holders = ends.most_common(1)[0] if ends else ((None, None), 0)
    merged = [node.loss_merged for node in up if node.weights_hash == weights_hash]
    started = [row.status.loss_at_start for row in rows if row.status]
    swarm = [row for row in rows if not row.alone and row.state == "finished"]
    return FinalReport(
        run_name=next((row.status.run_name for row in rows if row.status and not row.alone), ""),
        run_id=run_id,
        seconds=seconds,
        nodes=nodes,
        alone=[
            AloneResult(name=row.name, part=row.part, steps=_steps(row.status)) for row in rows if row.alone
        ],
        start_loss=next((value for value in started if value is not None), None),
        merged_loss=next((value for value in merged if value is not None), None),
        weights_hash=weights_hash,
        weights_agree=holders > 0 and holders == len(up),
        record=record,
        stop_reason=next(
            (row.status.stop_reason for row in swarm if row.status and row.status.stop_reason), ""
        ),
        warnings=_warnings(swarm[0]) if swarm else [],
        records=next((row.status.records.applied for row in rows if row.status and row.status.records), None),
    )


def with_merged_loss(report: FinalReport, loss: float) -> FinalReport:
    """Return ``report`` with ``loss`` as the merged loss, overall and for each node that holds the merged weights."""
    nodes = [
        msgspec.structs.replace(node, loss_merged=loss) if node.weights_hash == report.weights_hash else node
        for node in report.nodes
    ]
    return msgspec.structs.replace(report, nodes=nodes, merged_loss=loss)


def check_weights(report: FinalReport) -> None:
    """Raise WeightsDiffer unless all nodes ended with the same merged weights."""
    if report.weights_agree:
        return
    hashes = [f"{node.name}: {node.weights_hash or 'no merge'}" for node in report.nodes]
    raise WeightsDiffer(
        "the nodes do not hold the same merged weights: " + ", ".join(hashes),
        why="a committed merge must give all members bit-identical weights",
        fix="look for the first problem in the logs: gossamer testnet logs",
    )


def report_view(report: FinalReport) -> RenderableType:
    parts: list[RenderableType] = [Text(), _losses_table(report), Text()]
    holders = sum(node.weights_hash == report.weights_hash for node in report.nodes)
    averaged = sum(node.contributed for node in report.nodes)
    if report.weights_agree:
        origin = f"the average of {averaged}" if report.records is None else f"from {report.records:,} probes"
        verdict = f"{holders} of {len(report.nodes)} nodes hold the same weights"
        verdict += "" if report.logged else f", {origin}"  # Programs merge their last steps one by one.
        parts.append(Text(verdict, style="green"))
    else:
        parts.append(Text("THE NODES HOLD DIFFERENT WEIGHTS", style="bold red"))
    facts = [
        ("weights", f"BLAKE3 {report.weights_hash}" if report.weights_hash else "no merge was committed"),
        ("record", report.record or "-"),
    ]
    if report.held_out_bytes == 0:
        facts.append(("held out", "nothing, so no loss was measured"))
    elif report.held_out_bytes is not None:
        facts.append(
            ("held out", f"{report.held_out_bytes:,} bytes, BLAKE3 {(report.held_out_digest or '')[:16]}")
        )
    if report.difference is not None:
        facts.append(("alone", _difference_text(report.difference, report.margin)))
    if report.exported is not None:
        facts.append(("exported", f"{report.exported}  ({format_bytes(report.exported_bytes or 0)})"))
    facts.append(
        ("took", f"{duration(report.seconds)}; the nodes share this machine's cores, so no time is saved")
    )
    if report.estimate:
        facts.append(("worth", f"estimate it for separate machines: {report.estimate} --step-s SECONDS"))
    facts += [("stopped", f"early, because {report.stop_reason}")] if report.stop_reason else []
    facts += [("warn", one_line(warning)) for warning in report.warnings]
    parts += [Text(f"{label:<9}{text}") for label, text in facts]
    if report.sample is not None:
        parts += [Text("\nThe model writes:", style="bold"), Text(model_text(report.sample))]
    return Group(*parts)


def _difference_text(difference: float, margin: float | None) -> str:
    text = f"the swarm's loss is {abs(difference):.4f} {'below' if difference < 0 else 'ABOVE'} that of one machine"
    if margin is None:
        return f"{text}; too little data is held out for an interval"
    interval = f"95% interval {difference - margin:+.4f} to {difference + margin:+.4f}"
    return f"{text} ({interval}){', which may be noise' if abs(difference) <= margin else ''}"


def _losses_table(report: FinalReport) -> Table:
    def measured(name: str, held_out: float | None) -> str:
        logged = report.logged.get(name)
        return (
            loss(held_out)
            if logged is None
            else escape(", ".join(f"{k} {loss(v)}" for k, v in logged.items()))
        )

    numbers = ("steps", "last logged" if report.logged else "held-out loss", "sent", "received")
    table = plain_table("", *numbers, "final weights", right=numbers)
    if report.start_loss is not None:
        table.add_row("before training", "0", loss(report.start_loss), "", "", "")
    for node in report.nodes:
        name = node.name + (f" (restarted {node.restarts}x)" if node.restarts else "")
        table.add_row(
            name if node.state == "finished" else f"{name} ({node.state})",
            str(node.steps),
            measured(node.name, node.loss_before),
            format_bytes(node.bytes_sent),
            format_bytes(node.bytes_received),
            node.weights_hash or "-",
        )
    for alone in report.alone:
        name = f"{alone.name} ({f'part {alone.part}' if alone.part else 'all data'})"
        table.add_row(name, str(alone.steps), measured(alone.name, alone.loss), "", "", "")
    if not report.logged:
        label = "merged model" if report.records is None else "shared model"
        table.add_row(f"[bold]{label}[/]", "", f"[bold]{loss(report.merged_loss)}[/]", "", "", "")
    return table


def _warnings(row: NodeRow) -> list[str]:
    return [CommandTarget(row.home).adapt(problem) for problem in (row.status.problems if row.status else ())]


def _node_result(row: NodeRow) -> NodeResult:
    status, merge = row.status, row.status.last_merge if row.status else None
    probes = status.records if status else None
    return NodeResult(
        name=row.name,
        peer=status.peer if status else "",
        state=row.state,
        steps=_steps(status),
        loss_before=merge.loss_before if merge else None,
        loss_merged=merge.loss_merged if merge else None,
        weights_hash=merge.weights_hash if merge else probes.state if probes else None,
        record=merge.record if merge else probes.vector if probes else None,
        contributed=merge.contributed if merge else probes is not None,
        bytes_sent=status.bytes_sent if status else 0,
        bytes_received=status.bytes_received if status else 0,
        restarts=row.restarts,
    )


def _steps(status: NodeStatus | None) -> int:
    """Return the member's own steps. A program's ``step`` also counts those that it has left to others."""
    return 0 if status is None else status.tokens if status.is_custom else status.earlier_steps + status.step
