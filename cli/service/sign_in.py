"""``gossamer service`` on Windows and macOS, where the node starts at sign-in. It needs no administrator."""

import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Protocol

from rich.markup import escape

from gossamer.cli.common import CommandContext
from gossamer.cli.service.home import (
    ServiceError,
    check_startable,
    command_line,
    remembered_settings,
    secrets_advice,
)
from gossamer.cli.service.launch_agent import LaunchAgent
from gossamer.cli.service.running import node_in
from gossamer.cli.service.unit import BOOTSTRAP_ONLY, Unit
from gossamer.node.home.folder import Home


class Launcher(Protocol):
    """A file that makes the system start a node."""

    file: Path
    where: str
    """Where the user finds the running node."""
    start_advice: str

    def write(self, arguments: Sequence[str], home: Home) -> None: ...

    def home_folder(self) -> Path | None:
        """Return None if another program has written the file."""

    def start(self) -> None: ...

    def stop(self, home: Home) -> str | None:
        """Return advice if the node may still be running."""


def launcher_of(name: str) -> Launcher | None:
    """Return None on a system that uses systemd."""
    if sys.platform == "win32":
        from gossamer.cli.service.startup_shortcut import StartupShortcut

        return StartupShortcut(name)
    return LaunchAgent(name) if sys.platform == "darwin" else None


def install(common: CommandContext, launcher: Launcher, *, now: bool, bootstrap_only: bool) -> None:
    home, file = common.home, launcher.file
    arguments = ["run", "--home", str(home.data_folder), *([BOOTSTRAP_ONLY] if bootstrap_only else [])]
    unit = Unit(name=file.stem, command=arguments, home=home.data_folder, systemd_version=0)
    check_startable(home, unit)
    if now and home.lock_holder() is not None:
        raise ServiceError(
            f"a node is already running in {home.data_folder}",
            why="two nodes in one home would share an identity key",
            fix=f"stop it first: {command_line('stop', home, unit)}",
        )
    if file.exists():
        _home_of(launcher)
    _write(launcher, arguments, home)
    if now:
        launcher.start()
    when = "it is starting now, and" if now else "it starts"
    lines = [
        f"wrote     {file}",
        f"home      {home.data_folder}",
        f"next      {when} whenever you sign in, {launcher.where}",
        *secrets_advice(),
        *remembered_settings(home),
    ]
    result = {"file": str(file), "unit": file.name, "home": str(home.data_folder), "started": now, "next": []}
    common.print(result, escape("\n".join(lines)))


def status(common: CommandContext, launcher: Launcher, install_command: str) -> bool:
    """Print the state of the service, and return whether its node is running."""
    file = launcher.file
    node = node_in(_home_of(launcher)) if file.exists() else None
    state = "" if not file.exists() else "inactive" if node is None else "active"
    result = {
        "unit": file.name,
        "file": str(file),
        "installed": file.exists(),
        "active": node is not None,
        "state": state,
        "enabled": file.exists(),
        "restarts": 0,
        "pid": node and node.pid,
        "says": "" if node is None else f"{node.phase}, step {node.step:,}",
    }
    if not file.exists():
        lines = [f"service   {file.name} is not installed", f"next      {install_command}"]
    else:
        detail = (
            f"next      to start it now, {launcher.start_advice}"
            if node is None
            else f"status    {result['says']}"
        )
        lines = [f"service   {file.name}  {state}  starts when you sign in", detail]
    common.print(result, escape("\n".join(lines)))
    return node is not None


def uninstall(common: CommandContext, launcher: Launcher) -> None:
    if not (file := launcher.file).exists():
        raise ServiceError(
            f"{file} does not exist", why="there is nothing to remove", fix="select a service: --name N"
        )
    home, text = _home_of(launcher), f"stopped and removed  {file}"
    file.unlink()
    if advice := launcher.stop(home):
        text = f"removed   {file}\nnext      {advice}"
    common.print({"removed": str(file)}, escape(text))


def _write(launcher: Launcher, arguments: Sequence[str], home: Home) -> None:
    try:
        launcher.write(arguments, home)
    except OSError as error:
        raise ServiceError(
            f"cannot write {launcher.file}: {error.strerror}",
            why="the programs in this folder start when you sign in",
            fix=f"check that no security program blocks the {launcher.file.parent.name} folder",
        ) from error


def _home_of(launcher: Launcher) -> Home:
    """Raises ServiceError if another program has written the file."""
    if (folder := launcher.home_folder()) is None:
        raise ServiceError(
            f"{launcher.file} was not written by gossamer",
            why="files from other sources are never overwritten or removed",
            fix="move it away, or choose another name: --name N",
        )
    return Home.locate(folder, os.environ)
