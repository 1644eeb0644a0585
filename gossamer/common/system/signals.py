"""The signals that ask a process to stop, and the closing of its terminal.

Windows has no SIGHUP, and no other process can send SIGTERM. It has Ctrl-Break, and it gives a process about five
seconds to exit when its window is closed or the user signs out.
"""

import contextlib
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator

if sys.platform == "win32":
    import win32api
    import win32con
    import win32gui
    import win32process

    STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGBREAK)
    HANGUP_SIGNALS: tuple[signal.Signals, ...] = ()
    CLOSING_S = 30.0
    """Longer than Windows waits."""
    _CLOSING_EVENTS = (win32con.CTRL_CLOSE_EVENT, win32con.CTRL_LOGOFF_EVENT, win32con.CTRL_SHUTDOWN_EVENT)
    WINDOW_CLASS = "GossamerSession"
    _SHUTDOWN_LEVEL = 0x300
    """Above the default of 0x280, so that a node is told before its trainer is ended."""
    _is_watching = False

    def _on_console_event(event: int) -> bool:
        """Runs in a thread of its own. Windows ends the process as soon as this returns from a closing event."""
        if event not in _CLOSING_EVENTS:
            return False
        signal.raise_signal(signal.SIGTERM)
        threading.Event().wait(CLOSING_S)
        return True

    def _on_session_end(_window: int, _message: int, is_ending: int, _reason: int) -> int:
        if is_ending:
            _on_console_event(win32con.CTRL_SHUTDOWN_EVENT)
        return 0

    def _watch_session() -> None:
        """Once user32.dll is loaded, Windows reports a sign-out or a shutdown only to windows. This one is hidden."""
        kind = win32gui.WNDCLASS()
        kind.lpszClassName, kind.lpfnWndProc = WINDOW_CLASS, {win32con.WM_ENDSESSION: _on_session_end}
        with contextlib.suppress(win32gui.error):  # There is no desktop, and so no session to end.
            win32process.SetProcessShutdownParameters(_SHUTDOWN_LEVEL, 0)
            win32gui.CreateWindow(
                win32gui.RegisterClass(kind), str(os.getpid()), 0, 0, 0, 0, 0, 0, 0, 0, None
            )
            win32gui.PumpMessages()

    def terminate_when_window_closes() -> None:
        global _is_watching
        if not _is_watching:
            win32api.SetConsoleCtrlHandler(_on_console_event, True)
            threading.Thread(target=_watch_session, name="session", daemon=True).start()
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
        """On Windows, raise SIGTERM when the window or the session closes. Other systems send ``HANGUP_SIGNALS``."""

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
