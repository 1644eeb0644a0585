"""Render a node's status and its table of peers. These functions do no I/O."""

from collections.abc import Callable, Collection, Sequence

from rich.console import OverflowMethod
from rich.markup import escape
from rich.table import Table
from rich.text import Text

from gossamer.common.formatting import duration, format_bytes, pluralize
from gossamer.gossip.presence.names import member_label
from gossamer.node.description.rows import Row, status_rows
from gossamer.node.description.texts import (
    connected_count,
    loss,
    member_state,
    one_line,
    run_progress_text,
    short,
)
from gossamer.node.status import (
    JoiningPeer,
    LogStatus,
    NodeStatus,
    PeerStatus,
    phase_text,
    remaining_text,
    speed_text,
)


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


def status_text(status: NodeStatus, adapt_commands: Callable[[str], str] = str) -> str:
    return "\n".join(labelled(label, text) for label, text in status_lines(status, adapt_commands))


def labelled(label: str, text: str) -> str:
    return f"[dim]{label:<7}[/] {text}"


def status_lines(status: NodeStatus, adapt_commands: Callable[[str], str] = str) -> list[tuple[str, str]]:
    """Return the ``(label, text)`` pairs of the status screen, in rich markup."""
    own = member_label(status.peer, status.name) if status.peer else status.name
    seen_as = f"  others see: {escape(status.display_name)}" if status.display_name else ""
    has_model = status.model and status.phase != "rendezvous"
    return [
        ("node", f"{escape(own)}  up {duration(status.uptime_s)}  v{status.version}{seen_as}"),
        ("run", f"{_run_text(status)}  {adapt_commands(_phase_markup(status))}".strip()),
        *([("model", escape(one_line(status.model)))] if has_model else []),
        *((row.label, _row_markup(row, adapt_commands)) for row in status_rows(status)),
    ]


def _phase_markup(status: NodeStatus) -> str:
    if status.phase == "rendezvous":
        return "[bold]rendezvous[/]: introduces members, does not train"
    if status.doing:
        return f"[bold]{status.phase}[/]: {escape(one_line(status.doing))}"
    return f"{run_progress_text(status)}  [bold]{phase_text(status)}[/]  {remaining_text(status)}"


def _row_markup(row: Row, adapt_commands: Callable[[str], str]) -> str:
    whole = row.whole(adapt_commands)
    text = escape(one_line(whole) if row.kind in ("result", "warning") else whole)
    return f"[yellow]{text}[/]" if row.kind == "warning" else text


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
        state = member_state(peer)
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


def machines_table(status: NodeStatus) -> Table:
    """Return what the other members report about their machines, the fastest first."""
    table = plain_table("member", "device", "speed", "version", right=["speed"], overflow="fold")
    for peer in sorted(status.peers, key=lambda peer: -peer.tokens_per_s):
        speed = speed_text(status, peer) if status.speed_of(peer) else ""
        cells = member_label(peer.peer, peer.name), peer.device, speed, peer.version
        table.add_row(*(Text(cell or "-") for cell in cells))
    return table


def step_cell(step: int, total: int | None) -> str:
    """Format a step for a table, showing steps beyond ``total`` separately."""
    return f"{step:,}" if not total or step <= total else f"{total:,} +{step - total:,}"


def _sort_key(peer: PeerStatus) -> tuple[bool, bool, int, str]:
    return peer.state != "suspect", not peer.connected, -peer.step, peer.peer


_STATE_STYLES = {
    "training": "green",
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


def _run_text(status: NodeStatus) -> str:
    ids = dict.fromkeys(each[:16] for each in (status.run_id, status.first_run_id) if each)
    named = f" ({', joined as '.join(ids)})" if ids else ""
    # Quote the name "run" (from the README's run.toml), which would look like a repeated label.
    name = '"run"' if status.run_name == "run" else escape(status.run_name)
    return f"{name}{named}" + ("  invite only" if status.private else "")
