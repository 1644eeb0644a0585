"""What ends a node besides its own command: a closed terminal, or the death of whoever started it."""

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


def heed_hangups(sink: LogSink, log_file: Path | None) -> None:
    """SIGHUP: the terminal that the node was started from closes, which ends it in order; or the log was rotated."""
    terminal = os.isatty(STDERR_FILENO)

    def heed(*_: object) -> None:
        # With a log file it may be either; a terminal that is closed is none any more.
        if terminal and (log_file is None or not os.isatty(STDERR_FILENO)):
            signal.raise_signal(signal.SIGTERM)
        else:
            sink.reopen()

    signal.signal(signal.SIGHUP, heed)


def die_with(parent: int) -> None:
    """End this process at once when process ``parent`` is no longer its parent: testnets leave no orphans."""

    def watch() -> None:
        pause = threading.Event()
        while os.getppid() == parent:
            pause.wait(PARENT_CHECK_S)
        os.kill(os.getpid(), signal.SIGKILL)

    threading.Thread(target=watch, name="parent watch", daemon=True).start()
