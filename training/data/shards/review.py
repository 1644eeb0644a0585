"""Decides whether a file of sharded data is used, left out or refused.

A shard shows only a sample of each file. If that raises a doubt, the file is read from its beginning as small data
is, so that it gets the same counts and the same refusal. Very large and streamed files are judged by their samples.
"""

from collections import deque
from collections.abc import Sequence
from pathlib import Path

from gossamer.common.user_text import UndecodableText
from gossamer.training.data.documents import DECODE_TOKENS, DataError
from gossamer.training.data.files.text_files import TextFiles, unreadable
from gossamer.training.data.files.undecodable import UndecodableFiles
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.parsing.record_tally import NoExamples, RecordTally
from gossamer.training.data.parsing.record_values import NAME_COLUMNS
from gossamer.training.data.parsing.records import ComparedAnswers, RecordReader
from gossamer.training.data.parsing.structured_files import StructuredFiles
from gossamer.training.data.read_report import ReadReport, SkipReason, printable_name
from gossamer.training.data.shards.layout import Extent
from gossamer.training.data.shards.pieces import PieceReader
from gossamer.training.data.shards.sources import TEXT, SourceFile
from gossamer.training.data.shards.unpacking import UnpackingNotes

REREAD_BYTES_MAX = 64 << 20
"""Doubtful files of this size in all are read whole."""


class FileReview:
    def __init__(self, files: Sequence[SourceFile], location: DataLocation) -> None:
        assert location.path is not None
        self._root, self._location = location.path, location
        self._reader = StructuredFiles(self._root, [], location.columns)
        self._largest = max((file.size for file in files), default=0)
        self._found = ReadReport()
        """What no shard counts, since the last report. Its ``files`` are those that were left out."""
        self._columns = RecordReader(location.columns, ReadReport())
        self._unpacked: set[Extent] = set()
        self._unusable: set[Extent | SourceFile] = set()
        self._damaged: set[SourceFile] = set()
        self._reread: set[SourceFile] = set()
        self._reread_bytes = 0
        self._samples: dict[SourceFile, RecordTally] = {}
        self._undecodable = UndecodableFiles()
        self._refusal: DataError | None = None
        self._why_empty: DataError | None = None

    def is_usable(self, extent: Extent) -> bool:
        return self._unusable.isdisjoint((extent, extent.file))

    def note_unpacked(self, extent: Extent, notes: UnpackingNotes) -> None:
        if extent in self._unpacked or not self.is_usable(extent):
            return
        self._unpacked.add(extent)
        if notes.is_doubtful and not self._read_whole(extent.file) and notes.refusal:
            what, why, fix = notes.refusal
            self._refuse(extent.file, DataError(what, why=why, fix=fix))
        if self.is_usable(extent):
            self._found.add(notes.counts)

    def note_read(self, file: SourceFile, reader: PieceReader) -> None:
        self._columns.include(reader.records)
        tally, preference = reader.tally, reader.preference
        if file in self._reread or ((tally.is_doubtful or preference) and self._read_whole(file)):
            return
        if isinstance(preference, ComparedAnswers) and not tally.used:
            self._why_empty = preference
            return
        if preference:
            self._refuse(file, preference)
        self._samples.setdefault(file, RecordTally(file.name, ReadReport())).include(tally)

    def note_failure(self, extent: Extent, error: Exception) -> None:
        """Leave out an extent that cannot be read. Raises DataError if the file itself may be intact."""
        file, reason = extent.file, SkipReason.of_failure(error)
        if isinstance(error, UndecodableText):
            path = file.local.path if file.local else Path(file.name)
            self._undecodable.add(path, file.name, file.size, error, self._found)
            self._found.files += 1
            self._unusable.add(file)
            return
        if isinstance(error, OSError) and error.errno and reason is not SkipReason.UNREADABLE:
            raise unreadable(Path(file.name), error) from error
        self._read_whole(file)
        if self.is_usable(extent) and file not in self._damaged:
            self._damaged.add(file)
            if isinstance(error, NoExamples):
                reason = SkipReason.NO_EXAMPLES
                self._why_empty = self._why_empty or self._reader.no_examples(file.name, error)
            self._found.skip(reason, file.name)
        self._unusable.add(extent)

    def report(self, report: ReadReport) -> None:
        """Add what has been found since the last call."""
        report.add(self._found.counts())
        report.files -= self._found.files
        self._found = ReadReport()

    def check(self) -> None:
        """Raise DataError if what has been read so far shows that the data must be refused."""
        if self._refusal:
            raise self._refusal
        self._undecodable.check(
            sum(file.size for file in {*self._samples, *self._reread} if file not in self._unusable)
        )
        samples = [
            tally
            for file, tally in self._samples.items()
            if self._is_major(file) and file not in self._reread
        ]
        pooled = RecordTally(samples[0].name if len(samples) == 1 else "a sample", ReadReport())
        for tally in samples:
            # A file of unknown records is only left out.
            if tally.used or tally.fix not in (NAME_COLUMNS, DECODE_TOKENS):
                pooled.include(tally)
        if pooled.used:
            pooled.check()
        self._columns.finish()

    def why_empty(self, report: ReadReport) -> DataError:
        """Explain why the shards, which ``report`` covers, had no documents."""
        if self._why_empty:
            return self._why_empty
        for tally in self._samples.values():
            if tally.first_skipped:
                return self._reader.no_examples(tally.name, tally.no_examples())
        self.report(report)
        return DataError(
            f"there is nothing to train on in {printable_name(self._root)}",
            why=f"left out: {report.skipped}" if report.skipped else "a sample of it is empty",
            fix="pass other files, or a larger slice",
        )

    def _read_whole(self, file: SourceFile) -> bool:
        """Judge all of ``file``, once. Return False if that would take too long."""
        if file in self._reread:
            return True
        if file.local is None or self._reread_bytes + file.size > REREAD_BYTES_MAX:
            return False
        self._reread.add(file)
        self._reread_bytes += file.size
        report, columns = ReadReport(), self._location.columns
        reader: TextFiles | StructuredFiles
        if file.format == TEXT:
            reader = TextFiles(self._root, [file.local])
            documents = reader.convert(report)
        else:
            reader = StructuredFiles(self._root, [file.local], columns)
            documents = reader.convert(RecordReader(columns, report), report)
        reader.undecodable = self._undecodable
        try:
            deque(documents, maxlen=0)
        except DataError as error:
            self._refuse(file, error)
            return True
        if not report.files:
            self._unusable.add(file)
            self._why_empty = self._why_empty or reader.why_empty(report)
            self._found.add(report.counts())
            self._found.files += 1
        return True

    def _refuse(self, file: SourceFile, error: DataError) -> None:
        """A minor file is only counted if the user cannot repair it."""
        if self._is_major(file) or file.local:
            self._refusal = self._refusal or error

    def _is_major(self, file: SourceFile) -> bool:
        return 2 * file.size > self._largest
