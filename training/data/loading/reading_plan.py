"""Decides for each of the user's files whether it is read as text or as records, and which split it belongs to."""

from functools import cache
from itertools import accumulate
from pathlib import Path
from typing import Literal, NamedTuple

from gossamer.training.data.files.encodings import begins_like_text
from gossamer.training.data.files.scaffolding import is_index_table, markup_files
from gossamer.training.data.files.text_files import DataFile, TextFiles
from gossamer.training.data.loading.corpus_files import (
    companions,
    is_prose,
    packed_copies,
    with_formats,
)
from gossamer.training.data.parsing.chat_exports import WHATSAPP_NOTE, is_whatsapp_export
from gossamer.training.data.parsing.columns import Columns
from gossamer.training.data.parsing.structured_files import StructuredFiles, file_format
from gossamer.training.data.prepared.files import PreparedFiles, is_prepared
from gossamer.training.data.prepared.lines import RECORDS, TEXTS
from gossamer.training.data.read_report import SkipReason
from gossamer.training.data.splits.copies import first_copies
from gossamer.training.data.splits.named_splits import NamedSplits, find_splits, without_saved_metadata

type Reader = StructuredFiles | TextFiles | PreparedFiles

LEARNED_ANYWAY = {
    SkipReason.HELD_OUT_COPY: "learned, although it is a copy of a validation or test file",
    SkipReason.INDEX_TABLE: "learned, although it is only an index table",
}
MISNAMED_CANDIDATES_MAX = 20
"""Spreadsheets export tables as .txt, but a folder with more such files than this is taken to hold prose."""


class ReadingPlan(NamedTuple):
    splits: NamedSplits
    train: list[Reader]
    """The first of these must yield a document."""
    validation: list[Reader]
    notes: list[tuple[str, str]]
    """Remarks for the read report, each with a file name."""
    markup: list[DataFile]
    """The files of a text run that are neither prose nor records."""
    skips_markup: bool
    left_out: dict[DataFile, SkipReason]
    """The files that come with a corpus, but are not part of it."""
    misnamed: dict[str, str]
    """The text files that hold conversations, by name, with the suffix that they lack."""


def plan_reading(
    source: Literal["text", "jsonl"],
    root: Path,
    files: list[DataFile],
    columns: Columns,
    *,
    keeps_copies: bool = False,
) -> ReadingPlan:
    """Plan how to read ``files``. Raises DataError if none of them is training data."""

    def records(files: list[DataFile]) -> StructuredFiles:
        return StructuredFiles(root, files, columns)

    @cache
    def holds_records(file: DataFile) -> bool:
        return file_format(file) is not None if source == "jsonl" else records([]).holds_records(file)

    def readers(files: list[DataFile]) -> list[Reader]:
        if source == "jsonl":
            return [records(files)]
        files = [file for file in files if file not in skipped]
        structured = [file for file in files if holds_records(file)]
        if not structured:
            return [TextFiles(root, files)]
        return [
            records(structured),
            TextFiles(root, [file for file in files if not holds_records(file)]),
        ]

    if files and is_prepared(files[0]):
        return _prepared_plan(root, files)
    files = list(with_formats(without_saved_metadata(files), records([])))
    left_out = packed_copies(files) | (companions(files, holds_records) if source == "text" else {})
    splits = find_splits([file for file in files if file not in left_out], holds_records)
    unwanted = _unwanted(splits, source)
    if len(unwanted) < len(splits.train):
        splits = splits._replace(train=[file for file in splits.train if file not in unwanted])
        left_out, unwanted = left_out | unwanted, {}
    markup = [file for file in markup_files(splits.train) if source == "text" and not holds_records(file)]
    skips_markup = root.is_dir()  # A file that the user names is meant.
    skipped = set(markup if skips_markup else ())
    if not keeps_copies:
        copies = _copies([file for file in splits.train if file not in skipped], source)
        splits = splits._replace(train=[file for file in splits.train if file not in copies])
        left_out |= copies
    misnamed = {}
    notes = [("held out", file.name) for file in splits.validation]
    notes += [(LEARNED_ANYWAY[reason], file.name) for file, reason in unwanted.items()]
    if source == "jsonl":
        notes += [("read as records", file.name) for file in splits.train if file.detected_format]
    else:
        found = [file for file in splits.train if holds_records(file)]
        notes += [("read as records", file.name) for file in found]
        texts = [
            file for file in splits.train if file.name.lower().endswith(".txt") and not holds_records(file)
        ]
        for file in texts if len(texts) <= MISNAMED_CANDIDATES_MAX else ():
            if suffix := records([]).misnamed_format(file):
                misnamed[file.name] = suffix
                notes.append(
                    (f"records learned as plain text (to avoid that, rename to {suffix})", file.name)
                )
            elif is_whatsapp_export(file):
                notes.append((WHATSAPP_NOTE, file.name))
        if columns and not found:
            notes.append(("the column mapping is not used, because the data is read as plain text", ""))
    return ReadingPlan(
        splits,
        readers(splits.train),
        readers(splits.validation),
        notes,
        markup,
        skips_markup,
        left_out,
        misnamed,
    )


def _prepared_plan(root: Path, files: list[DataFile]) -> ReadingPlan:
    train = [file for file in files if file.name.startswith("train")]
    splits = NamedSplits(train, [file for file in files if file not in train], [])
    return ReadingPlan(
        splits, [PreparedFiles(root, train)], [PreparedFiles(root, splits.validation)], [], [], False, {}, {}
    )


def reads_records(reader: Reader) -> bool:
    return isinstance(reader, StructuredFiles) or any(
        file.detected_format == RECORDS for file in reader.files
    )


def _unwanted(splits: NamedSplits, source: Literal["text", "jsonl"]) -> dict[DataFile, SkipReason]:
    """Return the files of the training split that should not be learned."""
    held = splits.validation + splits.test
    firsts, originals = first_copies(held + splits.train) if held else {}, set(held)
    copies = [file for file in splits.train if firsts.get(file) in originals]
    tables = [
        file for file in splits.train if source == "text" and not file_format(file) and is_index_table(file)
    ]
    return dict.fromkeys(tables, SkipReason.INDEX_TABLE) | dict.fromkeys(copies, SkipReason.HELD_OUT_COPY)


def _copies(files: list[DataFile], source: Literal["text", "jsonl"]) -> dict[DataFile, SkipReason]:
    """Of identical files that would be read in the same way, the one with the shortest name counts."""
    by_format: dict[str | None, list[DataFile]] = {}
    for file in sorted(files, key=lambda file: len(file.name)):
        if (kind := file_format(file)) or source == "text":
            by_format.setdefault(kind, []).append(file)
    copies = (file for group in by_format.values() for file in first_copies(group))
    return {
        file: SkipReason.COPY
        for file in copies
        if file_format(file) or begins_like_text(file.path, file.size)
    }


def suitable_source(root: Path, files: list[DataFile], columns: Columns) -> Literal["text", "jsonl"]:
    """Return the ``data.source`` that suits most bytes, ignoring media and markup."""
    if files and is_prepared(files[0]):
        return "text" if any(file.detected_format == TEXTS for file in files) else "jsonl"
    reader = StructuredFiles(root, [], columns)
    files = list(with_formats(files, reader))
    if not (structured := [file for file in files if file_format(file)]):
        return "text"
    markup = set(markup_files(files))
    others = [file for file in files if not file_format(file) and file not in markup]
    largest = max(structured, key=lambda file: file.size)
    if any(map(is_prose, others)) and reader.holds_texts(largest):
        return "text"  # Only that source reads both kinds of files.
    structured_bytes = sum(file.size for file in structured)
    sizes = (file.size for file in others if begins_like_text(file.path, file.size))
    return "text" if any(size >= structured_bytes for size in accumulate(sizes, initial=0)) else "jsonl"
