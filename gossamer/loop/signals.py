"""Lets a program hand its weights to the node on Ctrl-C or SIGTERM, or when Windows closes its window."""

import _signal  # type: ignore[import-not-found]
import contextlib
import os
import signal
import threading
from collections.abc import Iterator

from gossamer.common.system.signals import terminate_when_window_closes


@contextlib.contextmanager
def uninterrupted() -> Iterator[None]:
    """Delay Ctrl-C and SIGTERM until the block ends, so that weights are never half written.

    This calls the C module, because the wrappers in ``signal`` spend 0.1 ms on converting handlers to enums.
    """
    numbers = (signal.SIGINT, signal.SIGTERM) if _is_main_thread() else ()
    received: list[int] = []
    previous = {
        number: _signal.signal(number, lambda number, _: received.append(number))
        for number in numbers
        if _signal.getsignal(number) is not None
    }
    try:
        yield
    finally:
        for number, handler in previous.items():
            _signal.signal(number, handler)
        for each in dict.fromkeys(received):
            signal.raise_signal(each)


class Termination:
    """Turns SIGTERM into SystemExit until ``finish``, unless the program handles that signal itself."""

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._was_received = False
        if _is_main_thread() and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
            signal.signal(signal.SIGTERM, self._exit)
            terminate_when_window_closes()

    def _exit(self, number: int, _: object) -> None:
        self._was_received = True
        if os.getpid() != self._pid:  # A forked worker has nothing to hand over.
            self.finish()
        signal.signal(number, signal.SIG_DFL)
        raise SystemExit(128 + number)

    def finish(self) -> None:
        """Restore the default, which ends the process if the signal has arrived."""
        if _is_main_thread() and signal.getsignal(signal.SIGTERM) == self._exit:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        if self._was_received:
            signal.raise_signal(signal.SIGTERM)


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()
