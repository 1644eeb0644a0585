"""What ``run`` and ``join`` print once the node is up: how to watch it, and how friends join."""

import contextlib
import sys
from typing import TYPE_CHECKING, Any

import trio

from gossamer.cli.commands.invite import explain_invite
from gossamer.cli.common import CommandContext
from gossamer.common.errors import GossamerError
from gossamer.node.daemon.control.socket import MakeInvite
from gossamer.node.daemon.monitoring.terminal import TERMINAL
from gossamer.p2p.identity.invite import utc_text
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import StdlibDataSpec

if TYPE_CHECKING:
    from gossamer.node.daemon.context import DaemonContext

ADDRESSES_WAIT_S, POLL_S = 30.0, 0.5
_AUDIENCES = {
    "anyone": "anyone on the internet",
    "ipv6": "friends with IPv6",
    "overlay": "your overlay network",
    "local-network": "this local network only",
    "this-machine": "this machine only",
}


async def welcome(common: CommandContext, context: DaemonContext, *, prints_invite: bool) -> None:
    """Scripts get an invite only with ``prints_invite``. A person also gets one for a run from a spec file."""
    adapt, start = common.target.adapt, context.start
    TERMINAL.show([("watch", adapt("in another terminal: gossamer top    or: gossamer dashboard"))])
    if start.spec and not prints_invite and start.home.swarm_key_file(start.run_id).exists():
        common.hint("private   others need an invite, even if they start the same spec: gossamer invite")
    is_on_screen = TERMINAL.is_brief and sys.stdout.isatty()
    if not (prints_invite or (is_on_screen and start.spec is not None)):
        TERMINAL.show([("invite", adapt("to let others join: gossamer invite"))])
        return
    with trio.move_on_after(ADDRESSES_WAIT_S):
        while context.addresses.pending:  # noqa: ASYNC110 - a plain set has no event
            await trio.sleep(POLL_S)
    try:
        answer: Any = await context.startup.handlers["invite"](MakeInvite())
    except GossamerError as error:
        common.warn(f"warning  there is no invite: {error.what}")
        return
    with contextlib.suppress(OSError):  # A closed pipe or terminal must not stop the training.
        if is_on_screen:
            _show_line_to_paste(common, context.spec, answer)
        else:
            _print_invite(common, context.spec, answer)


def _show_line_to_paste(common: CommandContext, spec: RunSpec, answer: dict[str, Any]) -> None:
    data = "" if spec.shared_data or isinstance(spec.data, StdlibDataSpec) else " --data PATH"
    data += answer["join_options"]
    if answer["secret"]:  # All users of a machine can read its command lines, so it is pasted at a prompt.
        how, line = f"a friend runs `gossamer join -{data}` and pastes this secret:", answer["invite"]
    else:  # Double quotes work in every shell.
        how, line = "a friend joins with this command:", f'gossamer join "{answer["invite"]}"{data}'
    TERMINAL.show([("invite", how)])
    sys.stderr.write(f"{line}\n")
    audience = f"{_AUDIENCES[answer['audience']]}, until {utc_text(answer['expires_unix_s'])}"
    if answer["audience"] != "anyone":
        audience += common.target.adapt("; to reach others, see: gossamer invite")
    TERMINAL.show([("works for", audience)])


def _print_invite(common: CommandContext, spec: RunSpec, answer: dict[str, Any]) -> None:
    """Print what ``gossamer invite`` would."""
    if common.json:
        common.print(answer, "")
    else:  # On a terminal, only standard error keeps clear of the status line.
        stream = sys.stderr if sys.stdout.isatty() and sys.stderr.isatty() else sys.stdout
        print(answer["invite"], file=stream, flush=True)
    explain_invite(common, answer, spec)
    how = "over a private channel, because it admits anyone who reads it" if answer["secret"] else "to others"
    join = "gossamer join -" if spec.shared_data else "gossamer join - --data PATH"
    common.hint(f"next     send the invite above {how}; there: {join}{answer['join_options']}")
