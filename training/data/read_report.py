"""What came of reading a node's data: counted while it is read, told in one line.

Owns the words for what was left out and why, and the names of files as people may be shown them.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterator
from enum import Enum

import structlog

log = structlog.get_logger()

NAMES_SHOWN = 3
NAME_CHARACTERS_MAX = 80
PROGRESS_S = 5.0


class LeftOut(Enum):
    """Why something is not learned from, for one and for several."""

    NO_TEXT = "file that is no text", "files that are no text"
    NO_RECORDS = "file without records", "files without records"
    EMPTY = "empty file", "empty files"
    CODE_PAGE = (
        "file in an unknown encoding: save it as UTF-8",
        "files in unknown encodings: save them as UTF-8",
    )
    CLOSED = "file that cannot be opened", "files that cannot be opened"
    DAMAGED = "damaged file", "damaged files"
    BROKEN_RECORD = "broken record", "broken records"
    REFUSED = "conversation that the chat template refuses", "conversations that the chat template refuses"
    EMPTY_RECORD = "empty record", "empty records"


class Account:
    """What was read so far."""

    def __init__(self) -> None:
        self.files = 0
        self.documents = 0
        self._left_out: defaultdict[LeftOut, _Names] = defaultdict(_Names)
        self._western = _Names()
        self._repaired = _Names()

    def leave_out(self, why: LeftOut, name: str = "") -> None:
        """Count what is not learned from. Some have no name."""
        self._left_out[why].add(name)

    def read_as_western(self, name: str) -> None:
        """Count a file whose encoding is a guess."""
        self._western.add(name)

    def repaired(self, name: str) -> None:
        """Count a file in which some characters are damaged."""
        self._repaired.add(name)

    @property
    def left_out(self) -> str:
        """What is not learned from, and why; empty where there is nothing."""
        return ", ".join(
            f"{names.count:,} {why.value[names.count > 1]}{f' ({names})' if str(names) else ''}"
            for why, names in self._left_out.items()
        )

    def summary(self, learned: str) -> str:
        """One line, in which ``learned`` says how much is learned and held out."""
        documents = f", {counted(self.documents, 'document')}" if self.documents != self.files else ""
        return "; ".join([f"{counted(self.files, 'file')}{documents}: {learned}", *self.remarks()])

    def remarks(self) -> Iterator[str]:
        """What people may want to change about their files."""
        if self._western.count:
            yield f"read as Windows-1252: {self._western} (if letters look wrong, save as UTF-8)"
        if self._repaired.count:
            yield f"with damaged characters: {self._repaired}"
        if self._left_out:
            yield f"left out: {self.left_out}"


class Progress:
    """Log lines while something takes long, one every few seconds."""

    def __init__(self, event: str, total: int = 0) -> None:
        """``total``: bytes that there are, where this is known."""
        self._event = event
        self._total = total
        self._bytes = 0
        self._next_s = time.perf_counter() + PROGRESS_S

    def add(self, size: int) -> None:
        """So many bytes more are done."""
        self._bytes += size
        if time.perf_counter() >= self._next_s:
            of = {"percent": 100 * self._bytes // self._total} if self._total else {}
            log.info(self._event, megabytes=self._bytes // 1_000_000, **of)
            self._next_s = time.perf_counter() + PROGRESS_S


def counted(count: int, noun: str) -> str:
    """``1 file``, ``2 files``."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def shown(name: object) -> str:
    """The name of a file as a terminal may show it."""
    text = "".join(char if char.isprintable() else "\N{REPLACEMENT CHARACTER}" for char in str(name))
    return text if len(text) <= NAME_CHARACTERS_MAX else "..." + text[3 - NAME_CHARACTERS_MAX :]


class _Names:
    """The first few names, and how many there were."""

    def __init__(self) -> None:
        self.count = 0
        self._first: list[str] = []

    def add(self, name: str) -> None:
        self.count += 1
        if name and len(self._first) < NAMES_SHOWN:
            self._first.append(shown(name))

    def __str__(self) -> str:
        more = self.count - len(self._first) if self._first else 0
        return ", ".join(self._first) + (f" and {more:,} more" if more else "")
