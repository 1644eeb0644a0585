"""Reads the user's files from beginning to end."""

from collections.abc import Callable, Iterator
from functools import cached_property
from typing import Literal

from gossamer.training.data.documents import DataError, Document, document_bytes
from gossamer.training.data.files.text_files import find_files
from gossamer.training.data.loading.kinds import WANTED
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.loading.reading_plan import Reader, ReadingPlan, plan_reading, reads_records
from gossamer.training.data.prepared.files import prepared_files
from gossamer.training.data.read_report import (
    ReadProgress,
    ReadReport,
    SkipReason,
)
from gossamer.training.data.splits.held_out import Split, cut_around

READER_VERSION = 5
"""Part of the digests of large data, on which the members of a run must agree."""
CACHE_VERSION = 8
"""Part of the keys of token caches. Raise it when some files give other documents, or another split."""


class UserData:
    """The user's files as a re-readable source of documents. Raises DataError if no path is set.

    With ``keeps_copies``, whether a file is read does not depend on the content of the other training files.
    """

    def __init__(
        self,
        source: Literal["text", "jsonl"],
        location: DataLocation,
        report: ReadReport,
        *,
        keeps_copies: bool = False,
    ) -> None:
        if location.path is None:
            raise DataError(
                "this run learns from each member's own data, and no path to yours is set",
                why=f"it does not share its data, and wants {WANTED[source]} (data.source = {source})",
                fix=[
                    "repeat the command with such data: --data PATH, or --data OWNER/NAME for a data set on the hub",
                    "or set data_path in config.toml",
                ],
            )
        self.root = location.path
        self.files = prepared_files(location.path) or find_files(location.path, location.exclude, report)
        if encodings := dict(location.encodings):
            self.files = [file._replace(encoding=encodings.get(file.name)) for file in self.files]
        if omitted := set(location.omitted):
            self.files = [file for file in self.files if file.name not in omitted]
        self._source, self._keeps_copies = source, keeps_copies
        self.location = location

    @property
    def has_records(self) -> bool:
        return any(map(reads_records, self.plan.train))

    @property
    def misnamed(self) -> dict[str, str]:
        """The text files that hold conversations, each with the suffix under which it would be read as such."""
        return self.plan.misnamed

    @property
    def options(self) -> tuple[object, ...]:
        """What decides the documents, apart from the files. It is part of the key of a token cache."""
        location = self.location
        return CACHE_VERSION, location.columns.pairs, location.held_out, location.context, location.held_keys

    def documents(self, report: ReadReport) -> Iterator[Document]:
        """Yield the training documents, and then those of any validation files. Raises DataError."""
        yield from self._limited(self._train(report))
        yield from self._limited(self._validation(report))

    def readers(self) -> Iterator[tuple[Literal["train", "validation"], Reader]]:
        """Yield the readers of each split, in reading order."""
        yield from (("train", reader) for reader in self.plan.train)
        yield from (("validation", reader) for reader in self.plan.validation)

    def split(
        self, report: ReadReport, watch: Callable[[Iterator[Document]], Iterator[Document]] = iter
    ) -> Split:
        """Read all documents through ``watch``, and decide which are held out. Raises DataError."""
        split = Split.of(
            _with_progress(watch(self._limited(self._train(report)))),
            _with_progress(watch(self._limited(self._validation(report)))),
            size=self.location.held_out,
            pinned=self.location.held_keys,
        )
        split.report_unused(report)
        return split

    def _limited(self, documents: Iterator[Document]) -> Iterator[Document]:
        bytes_max = self.location.text_bytes_max
        return documents if bytes_max is None else bounded(documents, bytes_max, _expands_too_far(bytes_max))

    def report_plan(self, report: ReadReport) -> None:
        """Note how the files are read, and which are not."""
        plan = self.plan
        for what, name in plan.notes:
            report.note(what, name)
        for name in self.location.omitted:
            report.note("not held out, because this run has trained on it", name)
        for file in plan.markup:
            if plan.skips_markup:
                report.skip(SkipReason.MARKUP, file.name)
            else:
                report.note("markup or unrecognized records learned as plain text", file.name)
        for file, reason in plan.left_out.items():
            report.skip(reason, file.name)
        for file in plan.splits.test:
            report.skip(SkipReason.TEST_SPLIT, file.name)

    def _train(self, report: ReadReport) -> Iterator[Document]:
        self.report_plan(report)
        keys, texts = self.location.held_keys, self.location.held_texts
        for number, reader in enumerate(self.plan.train):
            documents = reader.documents(report, required=number == 0)
            yield from cut_around(documents, texts, keys.whole_max) if keys and texts else documents

    def _validation(self, report: ReadReport) -> Iterator[Document]:
        for reader in self.plan.validation:
            yield from reader.documents(report, required=False)

    @cached_property
    def plan(self) -> ReadingPlan:
        return plan_reading(
            self._source, self.root, self.files, self.location.columns, keeps_copies=self._keeps_copies
        )


def _with_progress(documents: Iterator[Document]) -> Iterator[Document]:
    progress = ReadProgress("reading data")
    for document in documents:
        progress.add(len(document_bytes(document)))
        yield document


def bounded(documents: Iterator[Document], bytes_max: int, error: DataError) -> Iterator[Document]:
    total = 0
    for document in documents:
        total += len(document_bytes(document))
        if total > bytes_max:
            raise error
        yield document


def _expands_too_far(bytes_max: int) -> DataError:
    return DataError(
        "the run's shared data holds far more text than the size of its files suggests",
        why=f"it expands to more than {bytes_max:,} bytes, which could fill the disk",
        fix="the founder has to start a new run that shares it uncompressed, as .jsonl or .txt files",
    )
