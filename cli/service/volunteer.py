"""``gossamer volunteer``: ask, join, and leave the node to a service. A volunteer's file runs it."""

import os
import subprocess
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from gossamer.cli.commands.control import hand_over_node, stop_node
from gossamer.cli.common import CommandContext
from gossamer.cli.inputs.invites import read_invite
from gossamer.cli.inputs.published_name import PUBLISHED
from gossamer.cli.service import commands as service
from gossamer.cli.service.running import POLL_S, await_node, node_in
from gossamer.cli.views.model_text import model_text
from gossamer.common.errors import GossamerError
from gossamer.common.processes import module_command, module_environment
from gossamer.gossip.presence.names import check_display_name
from gossamer.installer.scripts import about_in
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.config_file import load_config
from gossamer.node.status import NodeStatus, Phase

if TYPE_CHECKING:
    from gossamer.p2p.identity.invite import Invite


def volunteer(
    common: CommandContext,
    invite: Annotated[
        str,
        typer.Argument(metavar="INVITE|FILE", help="An invite, a file that contains one, or - to paste it."),
    ],
    public: Annotated[
        bool, typer.Option("--public", help="Also use the public libp2p network, as the run's members do.")
    ] = False,
    bootstrap: Annotated[
        list[str] | None,
        typer.Option("--bootstrap", metavar="ADDR", help="A peer to contact first, as for `gossamer join`."),
    ] = None,
) -> None:
    """Join a run, and take part whenever you are signed in.

    Shows what the run costs, asks for a name and for consent, joins, and installs the service. The files from
    `gossamer invite --files` run this command.
    """
    from gossamer.cli.commands.swarm_preview import confirm_joining
    from gossamer.cli.inputs.swarm_lists import FoundSwarm

    parsed, about = _read(common, invite)
    config = load_config(common.home.config_file, os.environ).config
    _show_device_problems(common, config)
    sys.stderr.write("".join(f"\n{model_text(line)}\n" for line in about) + "\n")
    name = _ask_for_name(config.display_name)
    has_service = service.is_available()
    if has_service:
        sys.stderr.write("If you join, this machine will also take part whenever you sign in.\n")
    confirm_joining(common, config, FoundSwarm(parsed.run, parsed.addresses, parsed))
    if node_in(common.home) is not None:
        stop_node(common)
    options = [f"--display-name={name}", *(["--public"] if public else [])]
    options += [f"--bootstrap={address}" for address in bootstrap or ()]
    with _start_joining(common, parsed, options) as joining:
        if not has_service:
            common.warn(
                "note      this machine has no systemd, so keep this window open; later: gossamer run"
            )
        elif _await_membership(common, joining):
            hand_over_node(common)
            service.install(common, now=True)
            await_node(common)
            common.print({"joined": parsed.run.hex()}, "You have joined, and can close this window.")
            common.hint("next      watch: gossamer dashboard    pause: gossamer pause")
            return
    raise typer.Exit(joining.returncode)


def _read(common: CommandContext, text: str) -> tuple[Invite, list[str]]:
    """Also return what a volunteer's file says about the run."""
    from gossamer.p2p.identity.invite import TEXT_CHARS_MAX

    if os.path.isfile(text):
        with Path(text).open(encoding="utf-8", errors="replace") as file:
            text = file.read(TEXT_CHARS_MAX)
    if (invite := read_invite(common, text)[0]) is None:
        raise typer.BadParameter("this is a run id and not an invite; use: gossamer join RUN_ID")
    return invite, about_in(text)


def _show_device_problems(common: CommandContext, config: NodeConfig) -> None:
    """Of the doctor's checks, only this one is neither the installer's nor part of joining."""
    import trio

    from gossamer.cli.checks.accelerator import check_accelerator
    from gossamer.cli.checks.finding import CheckContext, run_checks

    context = CheckContext(
        home=common.home, config=config, environ=os.environ, run=None, bootstrap=(), now_unix_s=0
    )
    with common.activity("testing this machine"):
        findings = trio.run(run_checks, context, {"accelerator": check_accelerator})
    for each in findings:
        if each.level != "ok":
            common.warn(f"warning   {each.found}\nwhy       {each.why}\nfix       {each.fix}")


def _ask_for_name(default: str) -> str:
    """Raises GossamerError if the input ends."""
    while True:
        sys.stderr.write(f"Your name, which {PUBLISHED} (optional){f' [{default}]' if default else ''}: ")
        sys.stderr.flush()
        if not (line := sys.stdin.readline()):
            raise GossamerError(
                "nobody answered", fix="use a terminal, or join without questions: gossamer join 'INVITE'"
            )
        name = line.strip() or default
        try:
            check_display_name(name)
        except ValueError as error:
            sys.stderr.write(f"{error}\n")
        else:
            return name


def _start_joining(common: CommandContext, invite: Invite, options: list[str]) -> subprocess.Popen[bytes]:
    """Start ``gossamer join`` on this terminal, where it shows its downloads and any error."""
    home = [] if common.home_path is None else ["--home", str(common.home_path)]
    command = [*module_command("gossamer"), "join", "-", "--yes", "--wait", *options, *home]
    process = subprocess.Popen(command, stdin=subprocess.PIPE, env=module_environment())  # noqa: S603
    assert process.stdin is not None
    with process.stdin:
        process.stdin.write(f"{invite.format()}\n".encode())
    return process


def _await_membership(common: CommandContext, joining: subprocess.Popen[bytes]) -> bool:
    """Return False if the node exits first. It limits its own waits."""
    try:
        while joining.poll() is None:
            if (status := node_in(common.home)) is not None and _is_member(status):
                return True
            time.sleep(POLL_S)
    except KeyboardInterrupt:  # The node has received it too, and may need long to stop.
        joining.wait()
    return False


def _is_member(status: NodeStatus) -> bool:
    """A node can resume without the invite once it knows other members. Its first step shows that it can train."""
    has_settled = (
        status.phase not in (Phase.STARTING, Phase.TRAINING, Phase.STOPPING) or status.pause is not None
    )
    return (has_settled or status.tokens > 0) and any(peer.connected for peer in status.peers)
