"""Runs a ``gossamer`` command again whenever it fails or hands over, as systemd does for a unit.

A shortcut has no environment, so words such as NAME=VALUE may precede the command.
"""

import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from itertools import takewhile

from gossamer.cli.exit_codes import ExitCode
from gossamer.cli.service.running import RESTARTER_VARIABLE, lasting_command
from gossamer.common.processes import module_environment

PAUSE_S_MIN, PAUSE_S_MAX = 5.0, 300.0
FINAL = (ExitCode.OK, ExitCode.USAGE, ExitCode.TAKEN, ExitCode.INTERRUPTED)


def keep_running(run: Callable[[], int], wait: Callable[[float], bool]) -> int:
    """Return the last exit code of ``run``. ``wait`` pauses, and returns True if the user has asked to stop."""
    pause_s = PAUSE_S_MIN
    while True:
        began_s = time.perf_counter()
        if (code := run()) in FINAL:
            return code
        if code == ExitCode.HANDED_OVER or time.perf_counter() - began_s > PAUSE_S_MAX:
            pause_s = PAUSE_S_MIN
        sys.stderr.write(f"the node exited with code {code}; starting it again in {pause_s:.0f} s\n")
        if wait(pause_s):
            return code
        pause_s = min(2 * pause_s, PAUSE_S_MAX)


def main() -> int:
    interrupted = threading.Event()
    signal.signal(signal.SIGINT, lambda *_: interrupted.set())  # The node receives Ctrl-C too.
    variables = list(takewhile(lambda word: "=" in word, sys.argv[1:]))
    command = [*lasting_command(), *sys.argv[1 + len(variables) :]]
    environment = (
        module_environment() | dict(each.split("=", 1) for each in variables) | {RESTARTER_VARIABLE: "1"}
    )

    def wait(seconds: float) -> bool:
        # On Windows, a signal handler cannot run during a wait.
        return any(interrupted.wait(1.0) for _ in range(round(seconds)))

    return keep_running(lambda: subprocess.call(command, env=environment), wait)  # noqa: S603


if __name__ == "__main__":
    sys.exit(main())
