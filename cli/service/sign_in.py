"""``gossamer service`` on Windows: a shortcut in the Startup folder runs the node whenever the user signs in.

The node has a minimized window, where its log appears and Ctrl-C stops it. None of this needs an administrator.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from rich.markup import escape

from gossamer.cli.common import CommandContext
from gossamer.cli.service.home import ServiceError, check_startable, command_line, remembered_settings
from gossamer.cli.service.unit import BOOTSTRAP_ONLY, MARK, Unit
from gossamer.common.errors import GossamerError
from gossamer.common.processes import module_command
from gossamer.common.system import shortcuts
from gossamer.node.home.folder import Home
from gossamer.node.status import NodeStatus

RESTARTER = "gossamer.cli.service.restarter"


def install(common: CommandContext, name: str, *, now: bool, bootstrap_only: bool) -> None:
    home, file = common.home, _file_of(name)
    arguments = ["run", "--home", str(home.data_folder), *([BOOTSTRAP_ONLY] if bootstrap_only else [])]
    unit = Unit(name=name, command=arguments, home=home.data_folder, systemd_version=0)
    check_startable(home, unit)
    if now and home.lock_holder() is not None:
        raise ServiceError(
            f"a node is already running in {home.data_folder}",
            why="two nodes in one home would share an identity key",
            fix=f"stop it first: {command_line('stop', home, unit)}",
        )
    if file.exists():
        _home_of(file)
    _write(file, [*module_command(RESTARTER)[1:], *arguments], home)
    if now:
        shortcuts.start(file)
    when = "it is starting now, and" if now else "it starts"
    lines = [
        f"wrote     {file}",
        f"home      {home.data_folder}",
        f"next      {when} whenever you sign in, in a minimized window",
        *remembered_settings(home),
    ]
    result = {"file": str(file), "unit": file.name, "home": str(home.data_folder), "started": now, "next": []}
    common.print(result, escape("\n".join(lines)))


def status(common: CommandContext, name: str, install_command: str) -> bool:
    """Print the state of the service, and return whether its node is running."""
    file = _file_of(name)
    node = _node_in(_home_of(file)) if file.exists() else None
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
        detail = f"next      to start it now, open {file}" if node is None else f"status    {result['says']}"
        lines = [f"service   {file.name}  {state}  starts when you sign in", detail]
    common.print(result, escape("\n".join(lines)))
    return node is not None


def uninstall(common: CommandContext, name: str) -> None:
    from gossamer.node.daemon.control.socket import Stop, call

    if not (file := _file_of(name)).exists():
        raise ServiceError(
            f"{file} does not exist", why="there is nothing to remove", fix="select a service: --name N"
        )
    home, text = _home_of(file), f"stopped and removed  {file}"
    file.unlink()
    try:
        call(home.control_socket, "stop", Stop())
    except GossamerError:
        advice = "no node answered; close its window if one is open, or it may be started again"
        text = f"removed   {file}\nnext      {advice}"
    common.print({"removed": str(file)}, escape(text))


def _file_of(name: str) -> Path:
    return shortcuts.startup_folder() / f"{name}.lnk"


def _write(file: Path, arguments: Sequence[str], home: Home) -> None:
    shortcut = shortcuts.Shortcut(sys.executable, subprocess.list2cmdline(arguments), home.data_folder, MARK)
    try:
        shortcuts.write(file, shortcut)
    except OSError as error:
        raise ServiceError(
            f"cannot write {file}: {error.strerror}",
            why="Windows starts the shortcuts in this folder when you sign in",
            fix="check that no security program blocks the Startup folder",
        ) from error


def _home_of(file: Path) -> Home:
    """Raises ServiceError if another program has written ``file``."""
    shortcut = shortcuts.read(file)
    if shortcut is None or shortcut.description != MARK:
        raise ServiceError(
            f"{file} was not written by gossamer",
            why="shortcuts from other sources are never overwritten or removed",
            fix="move it away, or choose another name: --name N",
        )
    return Home.locate(shortcut.folder, os.environ)


def _node_in(home: Home) -> NodeStatus | None:
    import trio

    from gossamer.cli.unresponsive import status_of
    from gossamer.node.daemon.control.socket import NoDaemon

    try:
        return trio.run(status_of, home)
    except NoDaemon:
        return None
