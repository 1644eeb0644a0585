"""Tracks the process's current activity and reports it during long waits.

On a terminal, the activity is a status line below the log that is redrawn in place. Otherwise it is logged
after a few seconds without other output. This runs in a thread because the longest waits, such as importing
torch, block the event loop or happen before it exists.
"""

import contextlib
import os
import sys
import threading
import time
import unicodedata
from collections.abc import Callable, Iterator
from typing import IO, Any

from gossamer.common.formatting import duration
from gossamer.common.system.terminal import is_in_foreground
from gossamer.common.visible_text import visible

TICK_S = 0.5
FIRST_DRAW_S = 1.0
SILENCE_S = 4.0
LONG_WAIT_S, LONG_WAIT_SILENCE_S = 120.0, 30.0
"""An activity that has lasted this long is reported less often: some last for hours."""
STALLED_START_S = 30 * 60
"""A start may take any time, but systemd ends one that reports no progress for this long."""
BAR_WIDTH = 10
CLEAR_LINE = "\r\x1b[K"

ActivityReporter = Callable[[str, int], None]
"""Takes the activity's text, and the seconds that it has lasted."""


class Activity:
    def __init__(self, clock: Callable[[], float]) -> None:
        self.text = ""
        self.follows_log = True
        """True while log lines set the activity, which is until the node is up and reports its own status."""
        self.of_trainer = ""
        """How far the trainer's latest measurement has come."""
        self.on_change: Callable[[str], None] | None = None
        """Receives each new text, on any thread."""
        self._clock = clock
        self._kind = ""
        self._percent: int | None = None
        self._idle = self.is_shown = False
        self._began_s = self._output_s = clock()

    def set(self, kind: str, text: str = "", *, idle: bool = False, percent: int | None = None) -> None:
        """Set the activity. Its duration counts from when ``kind`` last changed. An idle activity is never logged."""
        if kind != self._kind:
            self._kind, self._began_s = kind, self._clock()
        if (on_change := self.on_change) and (text or kind) != self.text:
            on_change(text or kind)
        self.text, self._idle, self._percent = text or kind, idle, percent

    def note_output(self) -> None:
        self._output_s = self._clock()

    def line(self) -> str:
        """Return the status line, or an empty string while the activity is too brief to show."""
        lasted_s = self._clock() - self._began_s
        if self._idle:
            return self.text
        if self.follows_log and lasted_s < FIRST_DRAW_S:
            return ""
        if self._percent is None:
            return f"[{duration(lasted_s)}] {self.text}"
        filled = min(self._percent, 100) * BAR_WIDTH // 100
        return f"[{'#' * filled:.<{BAR_WIDTH}}] {self.text}"

    def report_if_due(self, report: ActivityReporter) -> None:
        now_s = self._clock()
        silence_s = SILENCE_S if now_s - self._began_s < LONG_WAIT_S else LONG_WAIT_SILENCE_S
        if not self._idle and now_s - self._output_s >= silence_s:
            self._output_s = now_s
            report(self.text, round(now_s - self._began_s))

    @contextlib.contextmanager
    def shown(self, kind: str, report: ActivityReporter, *, in_place: bool) -> Iterator[None]:
        """Set the activity to ``kind``, and show the current activity during the block.

        With ``in_place``, it is redrawn on standard error, which must be a terminal. Otherwise ``report`` is
        called. Nested calls have no effect.
        """
        if self.is_shown:
            yield
            return
        self._kind, self.follows_log = "", True
        self.set(kind)
        self.note_output()
        done = threading.Event()
        with contextlib.ExitStack() as stack:
            self.is_shown = True
            stack.callback(setattr, self, "is_shown", False)
            line = StatusLine(sys.stderr) if in_place and os.environ.get("TERM") != "dumb" else None
            if line is not None:
                stack.enter_context(contextlib.redirect_stderr(line))
                stack.callback(line.draw, "")
            thread = threading.Thread(
                target=self._show, args=(line, report, done), name="activity", daemon=True
            )
            thread.start()
            stack.callback(thread.join, 2 * TICK_S)
            stack.callback(done.set)
            yield

    def _show(self, line: StatusLine | None, report: ActivityReporter, done: threading.Event) -> None:
        while not done.wait(TICK_S):
            if line is not None and line.is_in_foreground():
                line.draw(self.line())
            else:
                self.report_if_due(report)


class StatusLine:
    """Wraps standard error, and erases the status line before anything else is written."""

    def __init__(self, terminal: IO[str]) -> None:
        self._terminal = terminal
        self._lock = threading.RLock()
        self._drawn = ""
        self._mid_line = False
        """True if other output, such as a prompt or a progress bar, has left a line unfinished."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._terminal, name)

    def write(self, text: str) -> int:
        with self._lock:
            if text:
                self.draw("")
                self._mid_line = not text.endswith("\n")
            return self._terminal.write(text)

    def draw(self, text: str) -> None:
        """Replace the status line with ``text``, cut to the terminal's width. A closed terminal is ignored."""
        with self._lock, contextlib.suppress(OSError, ValueError):
            if text == self._drawn or self._mid_line:
                return
            self._drawn = text
            columns = os.get_terminal_size(self._terminal.fileno()).columns or 80
            self._terminal.write(CLEAR_LINE + _truncate(text, columns - 1))
            self._terminal.flush()

    def is_in_foreground(self) -> bool:
        """Return False in a shell's background job, which would draw over the prompt."""
        return is_in_foreground(self._terminal)


def _truncate(text: str, columns: int) -> str:
    """Return the printable characters of ``text`` that fit in ``columns``. A wrapped line could not be erased."""
    text_that_fits = ""
    for char in visible(text, ""):
        columns -= 2 if unicodedata.east_asian_width(char) in "WF" else 1
        if columns < 0:
            break
        text_that_fits += char
    return text_that_fits


ACTIVITY = Activity(time.monotonic)  # noqa: TID251 - also used outside the event loop
