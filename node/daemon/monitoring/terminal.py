"""The brief output for a person at a terminal: a few labelled rows, while the whole log goes to a file.

It shows warnings, and the events that are logged with ``brief``: either their rows, or True to show them as a note.
"""

import contextlib
import shutil
import sys
import textwrap
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from gossamer.common.visible_text import visible
from gossamer.node.daemon.monitoring.activity import ACTIVITY

Rows = Sequence[tuple[str, str]]
"""Labels and their texts."""

LABEL_WIDTH = 10
ONCE = ("model", "length", "shared", "data", "device")
"""These rows describe the run. The planner, the node and each restarted trainer may all know them."""
WRAPPED = ("data", "device", "shared", "note", "why")
"""Other rows may hold a command, which must stay on one line to be copied."""
ONLY_LOGGED = ("exc_info", "exception", "traceback", "logger")
REMEMBERED_MAX = 64
_COLORS = {"warning": "33", "warn": "33", "error": "31", "invite": "1;32", "finished": "1;32"}


class Terminal:
    def __init__(self) -> None:
        self.reset(is_brief=False)

    def reset(
        self, *, is_brief: bool, color: bool = False, adapt_commands: Callable[[str], str] = str
    ) -> None:
        self.is_brief = is_brief
        """False if standard error carries the log itself. Nothing is shown here then."""
        self._color = color
        self._adapt_commands = adapt_commands
        self._labels: set[str] = set()
        self._recent: deque[Rows] = deque(maxlen=REMEMBERED_MAX)

    def show(self, rows: Rows) -> None:
        # Several processes inspect the same model during a start, and each reports what it finds.
        if not self.is_brief or (ACTIVITY.follows_log and rows in self._recent):
            return
        self._recent.append(rows)
        lines = [self._line(label, text) for label, text in rows if label not in self._labels]
        self._labels.update(label for label, _ in rows if label in ONCE)
        with contextlib.suppress(OSError):  # A closed terminal must not stop the node.
            sys.stderr.write("".join(lines))

    def show_event(self, event: Mapping[str, Any]) -> None:
        """Show a log event as a note, a warning or an error. Tracebacks stay in the log."""
        fields = {key: value for key, value in event.items() if key not in ONLY_LOGGED}
        level, text = fields.pop("level"), fields.pop("event")
        text = fields.pop("text", text)
        advice = [(key, str(fields.pop(key))) for key in ("why", "fix", "next") if key in fields]
        if fields:
            text = f"{text} ({facts_text(fields)})"
        rows = [("note" if level == "info" else level, str(text)), *advice]
        self.show([(label, self._adapt_commands(text)) for label, text in rows if text])

    def _line(self, label: str, text: str) -> str:
        text = visible(text, " ")  # It may quote a peer.
        if label in WRAPPED:
            width = max(20, shutil.get_terminal_size().columns - LABEL_WIDTH)
            lines = textwrap.wrap(text, width, break_long_words=False, break_on_hyphens=False)
            text = ("\n" + " " * LABEL_WIDTH).join(lines)
        padded = label.ljust(LABEL_WIDTH - 1)
        if self._color:
            padded = f"\x1b[{_COLORS.get(label, '2')}m{padded}\x1b[0m"
        return f"{padded} {text}\n"


def facts_text(fields: Mapping[str, object]) -> str:
    """Format the fields of a log event as words, such as ``received 2 MiB, of 8 MiB, 25%``."""
    facts = []
    for key, value in fields.items():
        text = " ".join(map(str, value)) if isinstance(value, list) else value
        facts.append(f"{text}%" if key == "percent" else f"{key.replace('_', ' ')} {text}")
    return ", ".join(facts)


TERMINAL = Terminal()
