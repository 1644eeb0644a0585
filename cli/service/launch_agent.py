"""On macOS, a launchd agent runs the node whenever the user signs in, and again after a failure."""

import contextlib
import plistlib
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path
from xml.parsers.expat import ExpatError

from gossamer.cli.service.home import ServiceError, device_environment, hub_environment, proxy_environment
from gossamer.cli.service.running import lasting_command
from gossamer.cli.service.unit import MARK
from gossamer.common.system import shell
from gossamer.node.daemon.process.signals import STOP_S_MAX
from gossamer.node.home.folder import Home

RESTART_S = 60
POLL_S = 1
LOG = "service.log"


class LaunchAgent:
    where = f"with its output in logs/{LOG}"

    def __init__(self, name: str) -> None:
        self._label = f"local.{name}"
        self._domain = f"gui/{Path.home().stat().st_uid}"
        self.file = Path.home() / "Library" / "LaunchAgents" / f"{self._label}.plist"
        self.start_advice = "repeat this command with --now"

    def write(self, arguments: Sequence[str], home: Home) -> None:
        agent = {
            "Label": self._label,
            "Comment": MARK,
            "ProgramArguments": [*lasting_command(), *arguments],
            "WorkingDirectory": str(home.data_folder),
            "EnvironmentVariables": hub_environment() | device_environment() | proxy_environment(),
            "StandardErrorPath": str(home.logs_folder / LOG),
            "RunAtLoad": True,
            "KeepAlive": {"SuccessfulExit": False},
            "ThrottleInterval": RESTART_S,
            "ExitTimeOut": STOP_S_MAX,
            "ProcessType": "Interactive",  # Otherwise macOS throttles the CPU and the disk.
            "Umask": 0o077,
        }
        home.logs_folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.file.parent.mkdir(parents=True, exist_ok=True)
        self.file.write_bytes(plistlib.dumps(agent))
        self.file.chmod(0o644)  # launchd refuses a file that others may change.

    def home_folder(self) -> Path | None:
        with contextlib.suppress(ValueError, ExpatError):
            match plistlib.loads(self.file.read_bytes()):
                case {"Comment": comment, "WorkingDirectory": str(folder)} if comment == MARK:
                    return Path(folder)
        return None

    def start(self) -> None:
        self._unload()
        done = _launchctl("bootstrap", self._domain, str(self.file))
        if done.returncode:
            raise ServiceError(
                f"{shell.join(done.args)} failed: {' '.join(done.stderr.split())}",
                why="an agent can start only while its user is signed in at the Mac",
                fix="sign in, and allow it under System Settings > General > Login Items",
            )

    def stop(self, home: Home) -> str | None:
        is_stopped = self._unload() or home.lock_holder() is None
        return None if is_stopped else "a node is still running in this home: gossamer stop"

    def _unload(self) -> bool:
        """Return whether the agent was loaded. ``bootout`` may return while the node is still saving its work."""
        target = f"{self._domain}/{self._label}"
        was_loaded = not _launchctl("bootout", target).returncode
        for _ in range(int(STOP_S_MAX / POLL_S)):
            if _launchctl("print", target).returncode:
                return was_loaded
            time.sleep(POLL_S)
        raise ServiceError(
            f"{self._label} has not stopped",
            why="launchd is still waiting for the node to exit",
            fix=f"end it: launchctl kill KILL {target}",
        )


def _launchctl(*words: str) -> subprocess.CompletedProcess[str]:
    command = ["launchctl", *words]
    return subprocess.run(command, capture_output=True, text=True, timeout=2 * STOP_S_MAX, check=False)  # noqa: S603
