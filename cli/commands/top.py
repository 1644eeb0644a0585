"""``gossamer top``: the refresh loop and keyboard handling of the live view, which ``cli.views.top`` renders.

The terminal mode is restored however the view ends. If the node stops responding, the view shows the error
and keeps polling, so that the user sees the node come back.
"""

import contextlib
import sys
from typing import TYPE_CHECKING

from rich.console import Console
from rich.live import Live
from rich.markup import escape

from gossamer.cli.common import CommandContext
from gossamer.cli.views.top import TopHistory, screen, snapshot_line
from gossamer.common.errors import GossamerError
from gossamer.common.system.terminal import hidden_keys, is_terminal, read_keys
from gossamer.node.status import NodeStatus

if TYPE_CHECKING:
    import trio


REFRESH_S = 1.0
STATUS_TIMEOUT_S = 5.0
KEYS_EVERY_S = 0.05


def top(common: CommandContext) -> None:
    """Show a live view of training, merges, traffic and members.

    Press q to quit. If the output is not a terminal, prints one line per second.
    """
    import trio

    out = common.out()
    if common.json or not out.is_terminal:
        trio.run(_print_lines, common)
    else:
        trio.run(_draw, common, out)


async def _fetch_status(common: CommandContext) -> NodeStatus:
    from gossamer.cli.unresponsive import status_of

    return await status_of(common.home, timeout_s=STATUS_TIMEOUT_S)


async def _print_lines(common: CommandContext) -> None:
    import trio

    history = TopHistory()
    while True:
        snapshot = history.add(await _fetch_status(common))
        common.print(snapshot, escape(snapshot_line(snapshot)))
        await trio.sleep(REFRESH_S)


async def _draw(common: CommandContext, out: Console) -> None:
    import trio

    history = TopHistory()
    snapshot = history.add(await _fetch_status(common))
    remark = ""
    has_keyboard = is_terminal(sys.stdin)
    keys = hidden_keys(discard_unread=False) if has_keyboard else contextlib.nullcontext()
    with keys, Live(console=out, screen=True, auto_refresh=False) as live:
        async with trio.open_nursery() as nursery:
            if has_keyboard:
                nursery.start_soon(_quit_on_q, nursery.cancel_scope)
            while True:
                shown = screen(snapshot, history, width=out.width, height=out.height, remark=remark)
                live.update(shown, refresh=True)
                await trio.sleep(REFRESH_S)
                try:
                    snapshot, remark = history.add(await _fetch_status(common)), ""
                except GossamerError as error:
                    remark = error.what


async def _quit_on_q(scope: trio.CancelScope) -> None:
    import trio

    while (keys := read_keys(0)) != b"" and b"q" not in (keys or b"").lower():  # noqa: ASYNC110 - Windows has no event
        await trio.sleep(KEYS_EVERY_S)
    scope.cancel()
