"""On Windows, a shortcut in the Startup folder runs the node whenever the user signs in.

The node has a minimized window, where its log appears and Ctrl-C stops it.
"""

import subprocess
from collections.abc import Sequence
from pathlib import Path

from gossamer.cli.service.home import device_environment, hub_environment, proxy_environment
from gossamer.cli.service.running import lasting_command
from gossamer.cli.service.unit import MARK
from gossamer.common.errors import GossamerError
from gossamer.common.system import shortcuts
from gossamer.installer.installation import RESTARTER
from gossamer.node.home.folder import Home


class StartupShortcut:
    where = "in a minimized window"

    def __init__(self, name: str) -> None:
        self.file = shortcuts.startup_folder() / f"{name}.lnk"
        self.start_advice = f"open {self.file}"

    def write(self, arguments: Sequence[str], home: Home) -> None:
        carried = hub_environment() | device_environment() | proxy_environment()
        variables = [f"{name}={value}" for name, value in carried.items()]
        program, *words = [*lasting_command(RESTARTER), *variables, *arguments]
        line = subprocess.list2cmdline(words)
        shortcuts.write(self.file, shortcuts.Shortcut(program, line, home.data_folder, MARK))

    def home_folder(self) -> Path | None:
        shortcut = shortcuts.read(self.file)
        return shortcut.folder if shortcut is not None and shortcut.description == MARK else None

    def start(self) -> None:
        shortcuts.start(self.file)

    def stop(self, home: Home) -> str | None:
        from gossamer.node.daemon.control.socket import Stop, call

        try:
            call(home.control_socket, "stop", Stop())
        except GossamerError:
            return "no node answered; close its window if one is open, or it may be started again"
        return None
