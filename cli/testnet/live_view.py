"""Render a running testnet: a live table on a terminal, and plain lines otherwise."""

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
from rich.console import Console, Group
from rich.live import Live
from rich.markup import escape
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from gossamer.cli.views.status import plain_table, progress_text
from gossamer.common.formatting import duration, format_bytes
from gossamer.node.description.texts import arrival_text, connected_count, loss, mix_text, one_line
from gossamer.node.status import NodeStatus, remaining_text

LINES_EVERY_S = 4.0
LINES_SHARE = 0.02
"""The pause between lines grows to this fraction of the elapsed time, so that long runs do not flood the output."""
BAR_CELLS = 16


class NodeRow(msgspec.Struct, frozen=True, kw_only=True):
    """The supervisor's view of one node, as printed by ``gossamer testnet status --json``."""

    name: str
    alone: bool
    """True for a baseline node, which trains in isolation."""
    part: str
    """The part of the data it trains on, k/n; empty for all of it."""
    state: str
    """The node's phase (starting, training, merging, finished, stopping), "killed", or "died" with the exit code."""
    pid: int | None
    home: str
    restarts: int
    status: NodeStatus | None
    """The last status that the node reported. It is retained after the process ends."""


def view_for(console: Console, title: str) -> SupervisorView:
    return LiveView(console, title) if console.is_terminal else PlainView(console)


class LiveView:
    """Redraws a table of the nodes in place, inside its context."""

    def __init__(self, console: Console, title: str) -> None:
        self._title = title
        self._rows: Sequence[NodeRow] = ()
        self._live = Live(console=console, auto_refresh=False, redirect_stdout=False, redirect_stderr=False)

    def __enter__(self) -> LiveView:
        self._live.__enter__()
        return self

    def __exit__(self, *exc_info: Any) -> None:
        self._live.__exit__(*exc_info)

    def show(self, rows: Sequence[NodeRow], elapsed_s: float) -> None:
        self._rows = rows
        self.show_work("", elapsed_s)

    def show_work(self, doing: str, elapsed_s: float) -> None:
        """Show what the supervisor is ``doing``. An empty string clears it."""
        times = f"{duration(elapsed_s)}, {time_left(self._rows)}".removesuffix(", ")
        head = Text.assemble((self._title, "bold"), f"   {times}   Ctrl-C stops everything cleanly")
        self._live.update(
            Group(head, nodes_table(self._rows), *([Text(doing)] if doing else [])), refresh=True
        )

    def print_line(self, text: str) -> None:
        self._live.console.print(escape(text), soft_wrap=True)


class PlainView:
    """Prints a line per node about every four seconds, and less often in long runs.

    A node's first loss is printed immediately, and its final state only once.
    """

    def __init__(self, console: Console) -> None:
        self._console = console
        self._seen: set[str] = set()
        self._ended: set[str] = set()
        self._lines_due_s = LINES_EVERY_S

    def __enter__(self) -> PlainView:
        return self

    def __exit__(self, *exc_info: Any) -> None:
        return None

    def show(self, rows: Sequence[NodeRow], elapsed_s: float) -> None:
        names = names_by_peer(rows)
        first = [
            row for row in rows if row.status and row.status.loss is not None and row.name not in self._seen
        ]
        self._seen |= {row.name for row in first}
        due = elapsed_s >= self._lines_due_s
        if due:
            self._lines_due_s = elapsed_s + max(LINES_EVERY_S, LINES_SHARE * elapsed_s)
        for row in rows if due else first:
            if row.name not in self._ended:
                self.print_line(f"{duration(elapsed_s):>6}  {row_line(row, names)}")
        if due:
            self._ended = {row.name for row in rows if row.state in ("finished", "killed")}

    def show_work(self, doing: str, elapsed_s: float) -> None:
        if doing and elapsed_s >= self._lines_due_s:
            self._lines_due_s = elapsed_s + LINES_EVERY_S
            self.print_line(f"{duration(elapsed_s):>6}  {doing}")

    def print_line(self, text: str) -> None:
        self._console.print(text, markup=False, soft_wrap=True)


SupervisorView = LiveView | PlainView


def time_left(rows: Sequence[NodeRow]) -> str:
    """Return the time remaining of the running node that will finish last, or an empty string if none knows."""
    running = [row.status for row in rows if row.status and row.state in ("training", "waiting", "merging")]
    last = max(running, key=lambda status: status.remaining_s or 0.0, default=None)
    return "" if last is None else remaining_text(last)


def names_by_peer(rows: Sequence[NodeRow]) -> dict[str, str]:
    return {row.status.peer: row.name for row in rows if row.status is not None}


def row_line(row: NodeRow, names: Mapping[str, str]) -> str:
    status = row.status
    if status is None:
        return f"{row.name:<8} {row.state}"
    if status.doing:
        return f"{row.name:<8} {row.state}: {one_line(status.doing)}"
    line = f"{row.name:<8} {_state(row):<9} {progress_text(status)}"
    if status.records is not None or (status.last_merge and not status.mixing and not row.alone):
        line += f"  {exchange_text(status, names)}"
    elif status.last_mix is not None:
        line += f"  mix {mix_text(status.last_mix, names)}"
    return line + (f"  ! {status.problem}" if status.problem else "")


def _state(row: NodeRow) -> str:
    is_measuring = row.state == "merging" and row.status is not None and row.status.measuring
    return "measuring" if is_measuring else row.state


def exchange_text(status: NodeStatus, names: Mapping[str, str]) -> str:
    if status.doing:
        return one_line(status.doing)
    if status.arrival is not None:
        return arrival_text(status.arrival)
    if status.records is None and not status.mixing:
        return "no merge yet" if status.last_merge is None else f"merge {status.last_merge.height}"
    if status.records is None:
        return mix_text(status.last_mix, names)
    state = f", state {status.records.state[:8]}" if status.records.state else ""
    return f"{status.records.applied:,} probes{state}"


def nodes_table(rows: Sequence[NodeRow]) -> Table:
    speed = next((f"{row.status.unit}s/s" for row in rows if row.status is not None), "bytes/s")
    numbers = ("step", "loss", speed, "peers", "up", "down")
    fixed = ("node", "phase", "progress", *numbers)
    table = plain_table(*fixed, "exchanged", right=numbers, no_wrap=fixed)
    for row in rows:
        table.add_row(*_cells(row, names_by_peer(rows)))
    return table


def _cells(row: NodeRow, names: Mapping[str, str]) -> list[Text | ProgressBar | str]:
    status = row.status
    name = Text(row.name, style="dim" if row.alone else "")
    phase = Text(_state(row), style=_PHASE_STYLES.get(row.state.split()[0], ""))
    if status is None:
        return [name, phase, *[""] * 8]
    total = status.steps_total
    last = "trains alone" if row.alone else exchange_text(status, names)
    return [
        name,
        phase,
        ProgressBar(total=total, completed=status.progress, width=BAR_CELLS) if total else "",
        f"{min(status.progress, total)}/{total}" if total else str(status.progress),
        loss(status.loss),
        f"{status.tokens_per_s:,.0f}" if status.phase == "training" else "",
        str(connected_count(status)),
        format_bytes(status.bytes_sent),
        format_bytes(status.bytes_received),
        Text(status.problem, style="yellow") if status.problem else Text(last),
    ]


_PHASE_STYLES = {
    "starting": "dim",
    "training": "cyan",
    "waiting": "yellow",
    "merging": "magenta",
    "finished": "green",
    "stopping": "dim",
    "killed": "bold red",
    "died": "bold red",
}
