"""``gossamer update``: install beside the running version, and only then restart the node."""

import os
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated

import typer
from rich.markup import escape

from gossamer.cli.commands.control import hand_over_node
from gossamer.cli.common import CommandContext
from gossamer.cli.service.running import await_node, is_service, lasting_command, node_in
from gossamer.cli.service.unit import BOOTSTRAP_ONLY
from gossamer.common.errors import GossamerError
from gossamer.installer import scripts
from gossamer.installer.installation import Installation, Source
from gossamer.node.status import NodeStatus, Phase
from gossamer.node.version import VERSION


def update(
    common: CommandContext,
    to: Annotated[
        str,
        typer.Option(
            "--to",
            metavar="VERSION",
            help="A release such as 0.8.0, a tag, a branch, a commit or a wheel. Defaults to the newest commit,"
            " unless that is older than this one.",
            show_default=False,
        ),
    ] = "",
) -> None:
    """Install another version from where this one came, and restart the node with it.

    The node trains on during the installation, and is left alone if that fails. It then finishes any merge, saves
    every step and resumes: in its service, or else in this terminal.
    """
    from gossamer.installer.sources import at_version, own_source

    installation = Installation.of_this_program()
    if installation is None:
        raise GossamerError(
            "this copy of Gossamer was not installed by the install script",
            why="it belongs to a checkout or to an environment that you manage",
            fix=["update it as you installed it", "then restart the node: gossamer stop --hand-over"],
        )
    before = installation.current()
    _install(installation, at_version(own_source(), to, VERSION), may_go_back=bool(to))
    current = installation.current()
    assert current is not None
    source, status = Source.read(current), node_in(common.home)
    result = {"source": source.address, "version": source.version, "changed": current != before}
    outcome = "installed" if current != before else "unchanged"
    common.print(result, escape(f"{outcome} {source.address} {source.version}"))
    if source.is_wheel and current == before and not to:
        common.hint(
            "next      a wheel does not say what is newer; name a release: gossamer update --to VERSION"
        )
    if status is not None:
        _restart(common, installation, status)


def _install(installation: Installation, source: Source, *, may_go_back: bool) -> None:
    """Run this version's install script for ``source``. Raises GossamerError."""
    is_windows = sys.platform == "win32"
    shell = ["powershell", "-NoProfile", "-ExecutionPolicy", "Bypass", "-File"] if is_windows else ["sh"]
    parent = {"LOCALAPPDATA" if is_windows else "XDG_DATA_HOME": str(installation.root.parent)}
    with TemporaryDirectory() as folder:
        script = Path(folder, "update.ps1" if is_windows else "update.sh")
        script.write_text(
            scripts.installing(scripts.SYSTEMS[sys.platform], source, may_go_back=may_go_back), "utf-8"
        )
        code = subprocess.call([*shell, str(script)], env=os.environ | parent, stdout=sys.stderr)  # noqa: S603
    if code:
        raise GossamerError(
            f"the update failed, and version {VERSION} is still installed",
            why="see the messages above; a running node has not been interrupted",
            fix="remove the cause, and repeat this command",
        )


def _restart(common: CommandContext, installation: Installation, status: NodeStatus) -> None:
    """Restart the node if it is older than the current version."""
    import psutil

    try:
        node = psutil.Process(status.pid)
        began_unix_s, words, environment, folder = (
            node.create_time(),
            node.cmdline(),
            node.environ(),
            node.cwd(),
        )
    except psutil.Error as error:
        raise GossamerError(
            "the running node still has its earlier version",
            why=f"this command cannot see how it was started: {error}",
            fix="gossamer stop --hand-over    then, unless a service restarts it: gossamer run",
        ) from error
    if began_unix_s > installation.current_file.stat().st_mtime:
        return
    if "--for-program" in words:
        common.hint("note      the running node belongs to a program, and keeps that program's version")
        return
    hand_over_node(common)
    if is_service(environment):
        common.hint(f"resumed   the service runs version {await_node(common).version}")
        return
    command = [*lasting_command(), "run"]
    command += [] if common.home_path is None else ["--home", str(common.home_path.absolute())]
    command += [BOOTSTRAP_ONLY] if status.phase == Phase.RENDEZVOUS else []
    common.hint("resuming  in this terminal; Ctrl-C stops the node")
    with subprocess.Popen(command, env=environment, cwd=folder) as resumed:  # noqa: S603
        while resumed.returncode is None:
            try:
                resumed.wait()
            except KeyboardInterrupt:  # The node has received it too, and is saving its steps.
                continue
    raise typer.Exit(resumed.returncode)
