"""``gossamer invite``: print an invite and explain who can use it."""

import shlex
import time
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import typer
from rich.markup import escape

from gossamer.cli.common import CommandContext, path_option
from gossamer.cli.custom_runs import custom_spec
from gossamer.cli.inputs.durations import parse_duration_s
from gossamer.cli.inputs.run_ids import RunningRun, check_is_current
from gossamer.cli.views.model_text import model_text
from gossamer.common.errors import GossamerError

if TYPE_CHECKING:
    from gossamer.node.daemon.control.socket import MakeInvite
    from gossamer.training.spec.run_spec import RunSpec

EXPIRES_DEFAULT = "7d"
ABOUT_CHARACTERS_MAX = 2000
POLL_S, POLLS_MAX = 0.5, 60
"""Polling of a freshly started node that is still querying its router or looking for relays."""
POLLS_PER_MESSAGE = 8


def invite(
    common: CommandContext,
    peers: Annotated[
        int, typer.Option("--peers", min=1, max=8, help="Maximum number of addresses in the invite.")
    ] = 6,
    expires: Annotated[
        str,
        typer.Option(
            "--expires", metavar="TIME", help="How long the invite is valid, such as 12h or 7d, or 'never'."
        ),
    ] = EXPIRES_DEFAULT,
    address: Annotated[
        str | None,
        typer.Option(
            "--address",
            metavar="HOST[:PORT]",
            help="This node's public address, if you forwarded its port yourself. Announced until the node stops.",
        ),
    ] = None,
    files: Annotated[
        Path | None,
        path_option(
            "--files",
            "FOLDER",
            "Also write a page for volunteers, and for each system a file that installs this version and joins.",
        ),
    ] = None,
    source: Annotated[
        str | None,
        typer.Option(
            "--source",
            metavar="URL",
            help="The repository or wheel from which those files install. Defaults to where you got this version.",
        ),
    ] = None,
    purpose: Annotated[
        str,
        typer.Option(
            "--purpose", metavar="TEXT", help="What the run is for, shown to volunteers in your words."
        ),
    ] = "",
    contact: Annotated[
        str, typer.Option("--contact", metavar="TEXT", help="How volunteers can reach you, in your words.")
    ] = "",
    run: RunningRun = None,
) -> None:
    """Print an invite that lets another machine join this swarm.

    On the other machine, pass it to `gossamer join`, or to `gossamer.Swarm` if the members' own programs train the
    run. The invite of a private swarm admits anyone who reads it until it expires, so keep it secret.
    """
    from gossamer.node.daemon.control.socket import MakeInvite
    from gossamer.node.runs.past_runs import past_run

    check_is_current(common.home, run)
    if (source or purpose or contact) and not files:
        raise typer.BadParameter("--source, --purpose and --contact need --files FOLDER")
    if len(purpose + contact) > ABOUT_CHARACTERS_MAX:
        raise typer.BadParameter(
            f"--purpose and --contact have over {ABOUT_CHARACTERS_MAX:,} characters: shorten them"
        )
    expires_s = None if expires == "never" else parse_duration_s(expires)
    answer = _poll_invite(common, MakeInvite(peers=peers, expires_s=expires_s, address=address))
    if files:
        answer["files"] = _write_files(common, files, source, answer, (purpose, contact))
    common.print(answer, escape(answer["invite"]))
    past = past_run(common.home, common.home.remembered_run())
    is_custom = custom_spec(common.home) is not None
    explain_invite(common, answer, past.spec if past else None, is_custom=is_custom)
    if answer["secret"]:
        common.hint("secret   anyone who reads it can join, for as long as it is valid")
    if files:
        common.hint(f"wrote    {', '.join(answer['files'])}")
        common.hint("next     share a link to that folder, because mail services refuse the file for Windows")
    elif is_custom:
        channel = " over a private channel" if answer["secret"] else ""
        common.hint(
            f'use      send it{channel}, with your program; there: gossamer.Swarm("INVITE", model, optimizer)'
        )
    elif answer["secret"]:
        common.hint("next     send it over a private channel; there: gossamer join -    and paste it")
    elif options := answer.get("join_options"):
        common.hint(f"next     announce it; there: gossamer join 'INVITE'{options}")


def explain_invite(
    common: CommandContext, answer: Any, spec: RunSpec | None, *, is_custom: bool = False
) -> None:
    from gossamer.cli.views.invite_advice import advice
    from gossamer.node.daemon.control.invites import NetworkFacts
    from gossamer.node.data_text import shared_text
    from gossamer.p2p.identity.invite import utc_text

    expires_unix_s = answer["expires_unix_s"]
    common.err().print("expires  " + ("never" if expires_unix_s is None else utc_text(expires_unix_s)))
    network = msgspec.convert(answer.get("network", {}), NetworkFacts)
    for line in advice(answer["audience"], network, answer.get("pending", []), is_custom=is_custom):
        common.hint(line)
    if spec and spec.shared_data:
        text = f"data     every member downloads this run's data: {shared_text(spec)}"
        common.err().print(text, markup=False, soft_wrap=True)


def _write_files(
    common: CommandContext, folder: Path, source: str | None, answer: dict[str, Any], about: Sequence[str]
) -> list[str]:
    """Return the paths. Raises GossamerError."""
    from gossamer.installer.sources import own_source, source_for_others
    from gossamer.installer.volunteer_files import Invitation
    from gossamer.node.runs.past_runs import past_run
    from gossamer.node.status import NodeStatus
    from gossamer.node.version import VERSION
    from gossamer.p2p.identity.invite import utc_text
    from gossamer.training.spec.sections import StdlibDataSpec

    past = past_run(common.home, common.home.remembered_run())
    if past is None or not (past.spec.shared_data or isinstance(past.spec.data, StdlibDataSpec)):
        raise GossamerError(
            "one file is not enough to join this run",
            why="each member must bring its own data or program",
            fix=["send the invite itself: gossamer invite", "or start a run with --share-data"],
        )
    name = common.request("status", result_type=NodeStatus).display_name
    invitation = Invitation(
        name=past.spec.name,
        invite=answer["invite"],
        is_secret=answer["secret"],
        options=shlex.split(answer.get("join_options", "")),
        expires=answer["expires_unix_s"] and utc_text(answer["expires_unix_s"]),
        source=source_for_others(own_source(), source, VERSION),
        release=VERSION,
        about=[model_text(line) for line in (name and f"{name} invites you.", *about) if line],
    )
    return [str(file) for file in invitation.write(folder)]


def _poll_invite(common: CommandContext, request: MakeInvite) -> dict[str, Any]:
    """Request an invite, polling until it works for anyone, no more addresses are pending, or time runs out."""
    answer: dict[str, Any] = common.request("invite", request)
    for poll in range(POLLS_MAX):
        if not answer.get("pending") or answer["audience"] == "anyone":
            break
        if poll % POLLS_PER_MESSAGE == 0:
            common.hint(f"waiting  for {' and '.join(answer['pending'])}")
        time.sleep(POLL_S)
        answer = common.request("invite", request)
    return answer
