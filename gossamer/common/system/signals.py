"""The signals that ask a process to stop, and the closing of its terminal.

Windows has no SIGHUP, and no other process can send SIGTERM. It has Ctrl-Break, and it gives a process about five
seconds to exit when its window is closed or the user signs out.
"""

from __future__ import annotations

import contextlib
import signal
import sys
import threading
from collections.abc import Callable, Iterator

if sys.platform == "win32":
    import win32api
    import win32con

    STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGBREAK)
    HANGUP_SIGNALS: tuple[signal.Signals, ...] = ()
    CLOSING_S = 30.0
    """Longer than Windows waits."""
    _CLOSING_EVENTS = (win32con.CTRL_CLOSE_EVENT, win32con.CTRL_LOGOFF_EVENT, win32con.CTRL_SHUTDOWN_EVENT)
    _is_watching = False

    def _on_console_event(event: int) -> bool:
        """Runs in a thread of its own. Windows ends the process as soon as this returns from a closing event."""
        if event not in _CLOSING_EVENTS:
            return False
        signal.raise_signal(signal.SIGTERM)
        threading.Event().wait(CLOSING_S)
        return True

    def terminate_when_window_closes() -> None:
        global _is_watching
        if not _is_watching:
            win32api.SetConsoleCtrlHandler(_on_console_event, True)
            _is_watching = True

    @contextlib.contextmanager
    def children_ignoring_ctrl_c() -> Iterator[None]:
        win32api.SetConsoleCtrlHandler(None, True)  # Children inherit this.
        try:
            yield
        finally:
            win32api.SetConsoleCtrlHandler(None, False)

else:
    STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)
    HANGUP_SIGNALS: tuple[signal.Signals, ...] = (signal.SIGHUP,)

    def terminate_when_window_closes() -> None:
        """On Windows, raise SIGTERM when the window closes. Other systems send ``HANGUP_SIGNALS``."""

    @contextlib.contextmanager
    def children_ignoring_ctrl_c() -> Iterator[None]:
        """Keep Ctrl-C from the children that ``multiprocessing`` starts in the block."""
        from multiprocessing import resource_tracker

        resource_tracker.ensure_running()  # Otherwise the first child starts it, which unblocks SIGINT.
        before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
        try:
            yield
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)


def on_hangup(handler: Callable[..., object] | signal.Handlers) -> None:
    for number in HANGUP_SIGNALS:
        signal.signal(number, handler)


def ignore_stop_signals() -> None:
    for number in (*STOP_SIGNALS, *HANGUP_SIGNALS):
        signal.signal(number, signal.SIG_IGN)
