"""Stop a node when its terminal closes or its parent process dies."""

import os
import signal
import threading
from pathlib import Path
from typing import TYPE_CHECKING

from gossamer.common.system.signals import on_hangup, terminate_when_window_closes

if TYPE_CHECKING:
    from gossamer.node.daemon.monitoring.logs import LogSink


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

    on_hangup(handle)
    terminate_when_window_closes()


def exit_with_parent(parent: int) -> None:
    """Kill this process as soon as process ``parent`` dies, so that a testnet leaves no orphans."""
    from gossamer.common.system.processes import die_with_parent

    threading.Thread(target=die_with_parent, args=(parent,), name="parent watch", daemon=True).start()
