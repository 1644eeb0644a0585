"""Stop a node when its terminal closes or its parent process dies."""

from __future__ import annotations

import os
import signal
import threading
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from gossamer.node.daemon.monitoring.logs import LogSink


PARENT_CHECK_S = 0.5
STDERR_FILENO = 2


def handle_sighup(sink: LogSink, log_file: Path | None) -> None:
    """Handle SIGHUP: stop cleanly if the node's terminal has closed, and otherwise reopen the rotated log file."""
    terminal = os.isatty(STDERR_FILENO)

    def handle(*_: object) -> None:
        # With a log file, SIGHUP can mean either. A closed terminal no longer passes isatty.
        if terminal and (log_file is None or not os.isatty(STDERR_FILENO)):
            signal.raise_signal(signal.SIGTERM)
        else:
            sink.reopen()

    signal.signal(signal.SIGHUP, handle)


def exit_with_parent(parent: int) -> None:
    """Kill this process as soon as process ``parent`` dies, so that a testnet leaves no orphans."""

    def watch() -> None:
        pause = threading.Event()
        while os.getppid() == parent:
            pause.wait(PARENT_CHECK_S)
        os.kill(os.getpid(), signal.SIGKILL)

    threading.Thread(target=watch, name="parent watch", daemon=True).start()
