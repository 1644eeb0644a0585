"""Render ``gossamer top``: the status screen and peer table, plus the recent history of loss and traffic.

This module does no I/O. Rates are computed from the node's own uptime, so late replies do not distort them.
"""

from collections import deque
from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

import msgspec
from rich.console import Group, RenderableType
from rich.progress_bar import ProgressBar
from rich.styled import Styled
from rich.table import Table
from rich.text import Text

from gossamer.cli.views.status import labelled, peers_table, progress_text, status_lines
from gossamer.common.formatting import duration, format_bytes
from gossamer.node.description.texts import loss, members_text, one_line
from gossamer.node.status import NodeStatus, members_by_state, phase_text

SAMPLES_MAX = 3600
"""One hour at one sample per second."""
SPEED_SAMPLES = 5
"""Traffic is averaged over this many samples to smooth out bursts."""
CURVE_CELLS = 48
CURVE_MARGIN_CELLS = 40
"""The width of the label and the numbers next to the curve."""
SPEED_CELLS = 16
EXTRA_LINES = 4
"""Screen lines besides the status and the table rows: title, blank line, table header and footer."""
BARS = "▁▂▃▄▅▆▇█"


class TopSnapshot(msgspec.Struct, frozen=True, kw_only=True):
    """The node's state at one refresh, as printed by ``gossamer top --json``."""

    members: dict[str, int]
    """Other members by state."""
    bytes_sent_per_s: float
    bytes_received_per_s: float
    status: NodeStatus


class _Sample(NamedTuple):
    uptime_s: float
    loss: float | None
    sent: int
    received: int


class TopHistory:
    """Loss and traffic at the last SAMPLES_MAX refreshes."""

    def __init__(self) -> None:
        self._samples: deque[_Sample] = deque(maxlen=SAMPLES_MAX)

    def add(self, status: NodeStatus) -> TopSnapshot:
        """Add a sample and return the current state. A restart of the node clears the history."""
        if self._samples and status.uptime_s < self._samples[-1].uptime_s:
            self._samples.clear()
        self._samples.append(_Sample(status.uptime_s, status.loss, status.bytes_sent, status.bytes_received))
        recent = list(self._samples)[-SPEED_SAMPLES - 1 :]
        sent, received = _speed(recent[0], recent[-1])
        return TopSnapshot(
            members=members_by_state(status),
            bytes_sent_per_s=sent,
            bytes_received_per_s=received,
            status=status,
        )

    def span_s(self) -> float:
        return self._samples[-1].uptime_s - self._samples[0].uptime_s

    def losses(self) -> list[float]:
        return [sample.loss for sample in self._samples if sample.loss is not None]

    def speeds(self, count: int) -> tuple[list[float], list[float]]:
        """Return the send and receive rates, in bytes per second, for the last ``count`` intervals."""
        rates = [_speed(*pair) for pair in pairwise(list(self._samples)[-count - 1 :])]
        return [sent for sent, _ in rates], [received for _, received in rates]


def _speed(before: _Sample, after: _Sample) -> tuple[float, float]:
    elapsed_s = after.uptime_s - before.uptime_s
    if elapsed_s == 0:
        return 0.0, 0.0
    return (after.sent - before.sent) / elapsed_s, (after.received - before.received) / elapsed_s


def curve(values: Sequence[float], cells: int, *, low: float | None = None) -> str:
    """Draw ``values`` as a sparkline of at most ``cells`` characters, averaging values that share a cell.

    The lowest bar stands for ``low``, which defaults to the smallest value shown.
    """
    count = min(len(values), cells)
    edges = [index * len(values) // count for index in range(count + 1)] if count else []
    means = [sum(values[begin:end]) / (end - begin) for begin, end in pairwise(edges)]
    if not means:
        return ""
    low = min(means) if low is None else low
    span = max(means) - low
    return "".join(BARS[round((mean - low) / span * (len(BARS) - 1)) if span else 0] for mean in means)


def snapshot_line(snapshot: TopSnapshot) -> str:
    """Return one line of plain text, for output that is not a terminal."""
    status = snapshot.status
    problem = f"  ! {one_line(status.problem)}" if status.problem else ""
    if status.doing:
        return f"{duration(status.uptime_s):>6}  {status.phase}: {one_line(status.doing)}{problem}"
    if status.waiting is not None:
        problem = f"  {len(status.waiting.ready)} of {status.waiting.wanted} members ready{problem}"
    phase = phase_text(status) if status.pause else status.phase
    return (
        f"{duration(status.uptime_s):>6}  {phase:<9} {progress_text(status)}"
        f"  {_speed_text(snapshot)}  {members_text(status)}{problem}"
    )


def screen(
    snapshot: TopSnapshot, history: TopHistory, *, width: int, height: int, remark: str = ""
) -> RenderableType:
    """Render the whole screen. A ``remark`` explains why the data is stale, and dims everything else."""
    status = snapshot.status
    curves = {"train": _loss_curve(history, width), "net": _speed_curves(snapshot, history)}
    lines = []
    for label, text in status_lines(status):
        lines.append(labelled(label, text))
        if graph := curves.get(label):
            lines.append(labelled("", graph))
    rows = max(1, height - len(lines) - EXTRA_LINES)
    hidden = len({peer.peer for peer in status.peers} | {peer.peer for peer in status.newcomers}) - rows
    more = f"and {hidden} more: gossamer peers" if hidden > 0 else ""
    body = Group(
        *(_truncated(Text.from_markup(line)) for line in lines),
        "",
        peers_table(status.peers, status.newcomers, steps_total=status.steps_total, rows_max=rows),
        Text(more, style="dim"),
    )
    return Group(_head(status, remark), Styled(body, "dim") if remark else body)


def _head(status: NodeStatus, remark: str) -> Table:
    head = Table.grid(expand=True, padding=(0, 2))
    head.add_column(no_wrap=True)
    head.add_column(ratio=1)
    note = Text(remark, "bold red") if remark else Text("q to quit", "dim")
    bar = ProgressBar(total=status.steps_total, completed=status.progress) if status.steps_total else ""
    head.add_row(Text.assemble(("gossamer top", "bold"), "  ", note), bar)
    return head


def _truncated(line: Text) -> Text:
    line.no_wrap, line.overflow = True, "ellipsis"
    return line


def _loss_curve(history: TopHistory, width: int) -> str:
    losses = history.losses()
    if len(losses) < 2:
        return ""
    span = f"{loss(max(losses))} .. {loss(min(losses))}"
    cells = max(1, min(CURVE_CELLS, width - CURVE_MARGIN_CELLS))
    return f"[cyan]{curve(losses, cells)}[/]  {span} in {duration(history.span_s())}"


def _speed_curves(snapshot: TopSnapshot, history: TopHistory) -> str:
    sent, received = (curve(values, SPEED_CELLS, low=0.0) for values in history.speeds(SPEED_CELLS))
    return (
        f"[magenta]{sent}[/] {format_bytes(snapshot.bytes_sent_per_s)}/s up"
        f"   [blue]{received}[/] {format_bytes(snapshot.bytes_received_per_s)}/s down"
    )


def _speed_text(snapshot: TopSnapshot) -> str:
    return f"{format_bytes(snapshot.bytes_sent_per_s)}/s up  {format_bytes(snapshot.bytes_received_per_s)}/s down"
