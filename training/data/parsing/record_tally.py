"""The policy for unusable records, for whole files and for shards: a few are counted, and many refuse the file."""

from dataclasses import dataclass
from typing import NamedTuple

from gossamer.common.errors import Fix
from gossamer.common.formatting import pluralize
from gossamer.training.data.documents import DataError, Document
from gossamer.training.data.parsing.record_values import UnusableExample
from gossamer.training.data.parsing.records import BadAnswer, PreferenceData, Record, RecordReader
from gossamer.training.data.read_report import ReadReport, SkipReason, printable_name

BROKEN_SHARE = 10
"""A file is rejected if more than one in this many examples is malformed."""
CONVERT_FILE = "convert the file: iconv -f ENCODING -t UTF-8 FILE > NEW_FILE"


class NoExamples(Exception):
    """A file has no usable examples. The message is empty if the reason is already in the report."""

    def __init__(self, detail: str = "", *, fix: Fix = "") -> None:
        super().__init__(detail)
        self.fix = fix


class Entry(NamedTuple):
    where: str
    example: Record | UnusableExample


@dataclass(slots=True)
class RecordTally:
    """Counts the records of the file ``name``, or of a part of it."""

    name: str
    report: ReadReport
    used: int = 0
    broken: int = 0
    first_broken: str = ""
    first_skipped: str = ""
    fix: Fix = ""
    has_unlabelled: bool = False

    def document(self, entry: Entry, records: RecordReader) -> Document | None:
        """Convert ``entry``, or count it as skipped. Raises PreferenceData."""
        where, example = entry
        try:
            if isinstance(example, UnusableExample):
                raise example
            document = records.document(example)
        except UnusableExample as error:
            self.skip(where, error)
            return None
        except PreferenceData as error:
            if isinstance(error, BadAnswer) and self.has_unlabelled:  # The file is not KTO data as a whole.
                self.report.skip(SkipReason.BAD_LABEL, f"{self.name} {where}")
                return None
            what = f"{printable_name(self.name)} {where}: {error.what}"
            raise type(error)(what, why=error.why, fix=error.fix) from error
        self.has_unlabelled = self.has_unlabelled or not records.has_label(example)
        self.used += 1
        return document

    def skip(self, where: str, error: UnusableExample) -> None:
        self.report.skip(error.reason, f"{self.name} {where}")
        self.first_skipped = self.first_skipped or f"{where}: {error}"
        self.fix = self.fix or error.fix
        if error.reason in (SkipReason.MALFORMED_EXAMPLE, SkipReason.UNDECODABLE_PART):
            self.broken += 1
            self.first_broken = self.first_broken or f"{where}: {error}"

    def include(self, other: RecordTally) -> None:
        self.used += other.used
        self.broken += other.broken
        self.first_broken = self.first_broken or other.first_broken
        self.first_skipped = self.first_skipped or other.first_skipped
        self.fix = self.fix or other.fix

    @property
    def is_doubtful(self) -> bool:
        """Whether a file of which this is a sample may fail ``check``."""
        if not self.used:
            return bool(self.first_skipped)
        return 2 * self.broken * BROKEN_SHARE > self.used + self.broken

    def no_examples(self) -> NoExamples:
        first = self.first_broken or self.first_skipped
        return NoExamples(f"cannot be used, {first}" if first else "is empty", fix=self.fix)

    def check(self) -> None:
        """Raise NoExamples if the file is to be left out, or DataError if it is refused."""
        if not self.used:
            raise self.no_examples()
        if self.broken * BROKEN_SHARE > (total := self.used + self.broken):
            raise DataError(
                f"{pluralize(self.broken, 'example')}"
                f" of {total:,} in {printable_name(self.name)} cannot be used, {self.first_broken}",
                why="that many errors suggest a problem with the whole file",
                fix=self.fix if self.fix == CONVERT_FILE else "correct those examples, or remove them",
            )
