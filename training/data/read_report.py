"""Counts what was read and skipped while loading a node's data, and summarizes it in one line."""

import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from enum import Enum

import msgspec
import structlog

from gossamer.common.formatting import format_bytes, pluralize
from gossamer.training.data.growth import UNPACKED_TIMES_MAX, Overgrown

log = structlog.get_logger()

NAMES_SHOWN = 3
NAMES_KEPT = 20
IGNORED_FIELDS_MAX = NOTES_MAX = 32
NAME_CHARACTERS_MAX = 80
PROGRESS_S = 5.0
LINKED_FROM_OUTSIDE = "read through links that leave the folder"
WITHOUT_GIT = "git is not installed, so its global rules for ignoring files do not apply"


class SkipReason(Enum):
    """The reason for skipping a file or example, in singular and plural form."""

    NO_TEXT = "non-text file", "non-text files"
    PRIVATE_KEY = "file with a private key", "files with private keys"
    CREDENTIALS = "file of credentials", "files of credentials"
    IGNORED = "path that git ignores", "paths that git ignores"
    SYSTEM_FOLDER = "trash or system folder", "trash or system folders"
    NO_EXAMPLES = "file without examples", "files without examples"
    EMPTY = "empty file", "empty files"
    UNDECODABLE = (
        "file that is not UTF-8: convert it with iconv -f ENCODING -t UTF-8",
        "files that are not UTF-8: convert them with iconv -f ENCODING -t UTF-8",
    )
    WIDE_TEXT = (
        "non-text file: if it is UTF-16 or UTF-32, convert it, as with iconv -f UTF-16LE -t UTF-8",
        "non-text files: if they are UTF-16 or UTF-32, convert them, as with iconv -f UTF-16LE -t UTF-8",
    )
    UNDECODABLE_PART = (
        "line or passage that is not UTF-8: convert its file with iconv -f ENCODING -t UTF-8",
        "lines or passages that are not UTF-8: convert their files with iconv -f ENCODING -t UTF-8",
    )
    MARKUP = "file of markup or unrecognized records", "files of markup or unrecognized records"
    COMPANION = (
        "file that only describes or prepares the data",
        "files that only describe or prepare the data",
    )
    PACKED_COPY = "compressed copy of another file", "compressed copies of other files"
    COPY = "copy of another file", "copies of other files"
    HELD_OUT_COPY = "copy of a validation or test file", "copies of validation or test files"
    INDEX_TABLE = "index table without sentences", "index tables without sentences"
    TAR_ARCHIVE = "tar archive: unpack it with tar -xf", "tar archives: unpack them with tar -xf"
    UNREADABLE = "file that cannot be opened", "files that cannot be opened"
    DAMAGED = "damaged file", "damaged files"
    OVERGROWN = (
        f"file that grows to over {UNPACKED_TIMES_MAX} times its size: if it is text, save it uncompressed",
        f"files that grow to over {UNPACKED_TIMES_MAX} times their size: if they are text, save them uncompressed",
    )
    LONG_WINDOW = (
        "file from zstd --long: unpack it with zstd -d --long=31",
        "files from zstd --long: unpack them with zstd -d --long=31",
    )
    MALFORMED_EXAMPLE = "malformed example", "malformed examples"
    REFUSED = "conversation that the chat template refuses", "conversations that the chat template refuses"
    TOOL_CALLS = (
        "conversation with tool calls that the chat template omits",
        "conversations with tool calls that the chat template omits",
    )
    ROLE = (
        "conversation with a role that the chat template omits",
        "conversations with roles that the chat template omits",
    )
    MISTYPED_ROLE = "conversation with a mistyped role", "conversations with mistyped roles"
    NO_ANSWER = "conversation without an answer to train on", "conversations without an answer to train on"
    TOO_LONG = "record that is too long", "records that are too long"
    EMPTY_EXAMPLE = "empty example", "empty examples"
    MEDIA = "example with an image, audio or a file", "examples with images, audio or files"
    NOT_TRAINED = "example whose answers all have weight 0", "examples whose answers all have weight 0"
    BAD_LABEL = "answer that its label marks as bad", "answers that their labels mark as bad"
    PREFERENCES = "file of preference data", "files of preference data"
    TRAILING_TEXT = "stray text", "stray texts"
    TEST_SPLIT = "file of the test split", "files of the test split"
    REPEAT = "duplicate", "duplicates"
    ALSO_TRAINED = (
        "validation example that is also training data",
        "validation examples that are also training data",
    )
    OVERLAPPING = "example that repeats held-out text", "examples that repeat held-out text"

    @classmethod
    def of_failure(cls, error: Exception) -> SkipReason:
        """Return the reason for a file whose reading raised ``error``."""
        if isinstance(error, PermissionError):
            return cls.UNREADABLE
        if isinstance(error, Overgrown):
            return cls.OVERGROWN
        return cls.LONG_WINDOW if "Frame requires too much memory" in str(error) else cls.DAMAGED


class ReportCounts(msgspec.Struct, frozen=True):
    """The findings of a report, in a form that can be stored."""

    skipped: dict[str, _Names]
    notes: dict[str, _Names]
    ignored: dict[str, int]


class ReadReport:
    def __init__(self) -> None:
        self.files = 0
        self.documents = 0
        self._skipped: defaultdict[SkipReason, _Names] = defaultdict(_Names)
        self._notes: defaultdict[str, _Names] = defaultdict(_Names)
        self.ignored: Counter[str] = Counter()
        """For each ignored field, the number of records that have it."""
        self.evaluated: list[int] = []
        """The numbers of the documents on which the held-out loss is measured, starting at 1."""

    def skip(self, why: SkipReason, name: str = "", *, count: int = 1) -> None:
        if count:
            self._skipped[why].add(name, count)

    def note(self, what: str, name: str = "") -> None:
        """Remark on how the file ``name``, or the data as a whole, was read."""
        self._notes[what].add(name)

    def ignore(self, fields: Iterable[str]) -> None:
        """Count the ignored ``fields`` of one record."""
        for field in fields:
            is_listed = field in self.ignored or len(self.ignored) < IGNORED_FIELDS_MAX
            self.ignored[field if is_listed else "other fields"] += 1

    def counts(self) -> ReportCounts:
        skipped = {why.name: names for why, names in self._skipped.items()}
        return ReportCounts(skipped, dict(self._notes), dict(self.ignored))

    def add(self, counts: ReportCounts) -> None:
        """Include the findings about another part of the data."""
        for why, names in counts.skipped.items():
            self._skipped[SkipReason[why]].extend(names)
        for what, names in counts.notes.items():
            if what in self._notes or len(self._notes) < NOTES_MAX:
                self._notes[what].extend(names)
        self.ignore(Counter(counts.ignored).elements())

    @property
    def skipped_counts(self) -> dict[str, int]:
        """The number of skipped files or examples for each reason."""
        return {why.value[1]: names.count for why, names in self._skipped.items()}

    @property
    def skipped(self) -> str:
        """A description of everything skipped, with reasons; empty if nothing was."""
        return ", ".join(
            f"{names.count:,} {why.value[names.count > 1]}{f' ({names})' if str(names) else ''}"
            for why, names in self._skipped.items()
        )

    def sensitive_files(self) -> Iterator[str]:
        """Name the secrets that were left out, and the links that were followed, more fully than the summary."""
        for why in (
            SkipReason.PRIVATE_KEY,
            SkipReason.CREDENTIALS,
            SkipReason.IGNORED,
            SkipReason.SYSTEM_FOLDER,
        ):
            if names := self._skipped.get(why):
                yield f"left out {names.count:,} {why.value[names.count > 1]}: {names.listed(NAMES_KEPT)}"
        if names := self._notes.get(LINKED_FROM_OUTSIDE):
            yield f"{LINKED_FROM_OUTSIDE}: {names.listed(NAMES_KEPT)}"
        if WITHOUT_GIT in self._notes:
            yield WITHOUT_GIT

    def undecodable_files(self) -> Iterator[str]:
        """Name what has to be converted, more fully than the summary."""
        for why in (SkipReason.UNDECODABLE, SkipReason.UNDECODABLE_PART, SkipReason.WIDE_TEXT):
            if names := self._skipped.get(why):
                yield f"not read as text: {names.listed(NAMES_KEPT)}"

    def summary(self, sizes: str) -> str:
        """Return the one-line summary. ``sizes`` describes the amounts of training and held-out data."""
        documents = f", {pluralize(self.documents, 'document')}" if self.documents != self.files else ""
        return "; ".join([f"{pluralize(self.files, 'file')}{documents}: {sizes}", *self.remarks()])

    def remarks(self) -> Iterator[str]:
        for what, names in self._notes.items():
            yield f"{what}: {names}" if str(names) else what
        if self._skipped:
            yield f"left out: {self.skipped}"
        if self.ignored:
            fields = (
                f"{printable_name(field)} ({pluralize(count, 'record')})"
                for field, count in self.ignored.items()
            )
            yield f"ignored fields: {', '.join(fields)}"


class ReadProgress:
    def __init__(self, event: str, total: int = 0) -> None:
        """``total`` is the expected number of bytes, or 0 if unknown."""
        self._event = event
        self._total = total
        self._bytes = 0
        self._next_s = time.perf_counter() + PROGRESS_S

    def add(self, size: int) -> None:
        self._bytes += size
        if time.perf_counter() >= self._next_s:
            of = {"percent": 100 * self._bytes // self._total} if self._total else {}
            log.info(self._event, activity=True, read=format_bytes(self._bytes), **of)
            self._next_s = time.perf_counter() + PROGRESS_S


def printable_name(name: object) -> str:
    """Return a file name that is safe and short enough to print in a terminal."""
    text = str(name)
    if len(text) > NAME_CHARACTERS_MAX:
        text = "..." + text[3 - NAME_CHARACTERS_MAX :]
    return "".join(char if char.isprintable() else "\N{REPLACEMENT CHARACTER}" for char in text)


class _Names(msgspec.Struct):
    count: int = 0
    first: list[str] = []

    def add(self, name: str, count: int = 1) -> None:
        self.count += count
        if name and len(self.first) < NAMES_KEPT:
            self.first.append(printable_name(name))

    def extend(self, other: _Names) -> None:
        self.count += other.count
        self.first = [*self.first, *other.first][:NAMES_KEPT]

    def listed(self, limit: int) -> str:
        more = self.count - len(shown) if (shown := self.first[:limit]) else 0
        return ", ".join(shown) + (f" and {more:,} more" if more else "")

    def __str__(self) -> str:
        return self.listed(NAMES_SHOWN)
