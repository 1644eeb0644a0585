"""Turns an extent into a file in which any piece can be reached at once: lines of UTF-8, or an Arrow table."""

import json
import shutil
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import msgspec

from gossamer.common.disk_space import require_space
from gossamer.common.system.files import replace
from gossamer.training.data.documents import DataError
from gossamer.training.data.files.encodings import (
    BLOCK,
    READ_ERRORS,
    open_decompressed,
)
from gossamer.training.data.files.text_files import DataFile, TextFile
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.parsing.record_tally import NoExamples, RecordTally
from gossamer.training.data.parsing.record_values import UnusableExample
from gossamer.training.data.parsing.structured_files import (
    COLUMNAR_FORMATS,
    StructuredFiles,
    open_columnar,
)
from gossamer.training.data.parsing.table_batches import parquet_batches
from gossamer.training.data.read_report import (
    ReadProgress,
    ReadReport,
    ReportCounts,
    SkipReason,
    printable_name,
)
from gossamer.training.data.shards.downloads import REQUEST_BYTES, json_head, open_download, parquet_footer
from gossamer.training.data.shards.json_arrays import array_lines
from gossamer.training.data.shards.layout import Extent
from gossamer.training.data.shards.lines import text_between, whole_lines
from gossamer.training.data.shards.sources import TEXT, SourceFile, access_of
from gossamer.training.data.shards.store import MAKE_ROOM, ShardStore


class UnpackingNotes(msgspec.Struct, frozen=True):
    """What an unpacked file no longer shows. It is cached next to it."""

    counts: ReportCounts
    is_doubtful: bool = False
    refusal: tuple[str, str, str] | None = None
    """The parts of the error for which the file should be refused."""


def row_group_bytes(files: Sequence[SourceFile], store: ShardStore) -> int:
    """Return the mean size of a row group in the largest Parquet file, or 0. Raises DataError."""
    file = max(
        (each for each in files if each.access == "row groups"), key=lambda each: each.size, default=None
    )
    if file is not None:
        import pyarrow.parquet

        with suppress(*READ_ERRORS), file.open() as stream:
            footer = pyarrow.parquet.read_metadata(stream if file.local else parquet_footer(file, store))
            return file.size // max(1, int(footer.num_row_groups))
    return 0


def unpack(
    extent: Extent,
    store: ShardStore,
    location: DataLocation,
    progress: ReadProgress,
    target: Path,
) -> UnpackingNotes:
    """Write ``target``, with scratch files next to it. Raises GossamerError, NoExamples or one of ``READ_ERRORS``."""
    file = extent.file
    start, end = extent.range_in(file.size)
    why = f"the part that is being read is unpacked in {target.parents[1]}"
    require_space(target, (2 if file.local else 3) * (end - start), "the data", why=why, fix=MAKE_ROOM)
    with file.open() if file.local else open_download(file, end - start, store, progress) as stream:
        if file.access == "row groups":
            _write_table(_row_groups(extent, stream, store), target)
        elif file.access == "whole":
            path = file.local.path if file.local else _copy(stream, target.with_name("download"))
            return _convert(file, path, location, target)
        elif file.access == "array":
            target.write_bytes(array_lines(stream, start, end, json_head(file, store)))
        elif file.format == TEXT:
            target.write_bytes(text_between(stream, start, end, file.size))
        else:
            target.write_bytes(whole_lines(stream, start, end, file.size)[1])
    return UnpackingNotes(ReadReport().counts())


def _row_groups(extent: Extent, stream: Any, store: ShardStore) -> Any:
    """Return the record batches. A download keeps the file's footer, and gets small row groups in one request."""
    from pyarrow import parquet

    file = extent.file
    footer = None if file.local else parquet.read_metadata(parquet_footer(file, store))
    is_one_request = file.local is None and file.size <= extent.parts * REQUEST_BYTES
    table = parquet.ParquetFile(stream, metadata=footer, pre_buffer=is_one_request, buffer_size=REQUEST_BYTES)
    return parquet_batches(table, file.size, range(*extent.range_in(table.num_row_groups)))


def _copy(stream: Any, target: Path, on_progress: Callable[[int], object] = int) -> Path:
    with target.open("wb") as out:
        while block := stream.read(REQUEST_BYTES):
            on_progress(out.write(block))
    return target


def _convert(file: SourceFile, path: Path, location: DataLocation, target: Path) -> UnpackingNotes:
    report = ReadReport()
    with open_decompressed(path, file.size) as stream:
        path = _copy(stream, target.with_name(f"plain{file.format}"), ReadProgress("unpacking data").add)
    original = file.local or DataFile(path, file.name, 0, 0)
    text = TextFile.of(plain := original._replace(path=path, size=path.stat().st_size))
    if file.format in COLUMNAR_FORMATS:
        with ExitStack() as stack:
            _write_table(open_columnar(plain, stack)[1], target)
    elif access_of(path, file.format) == "lines":
        replace(path, target)
    elif reason := text.why_not_text():
        report.skip(reason, file.name)
        raise NoExamples(f"is left out as {report.skipped}")
    elif file.format != TEXT:
        return _write_records(plain, location, report, target)
    else:
        with (
            text.open() as source,
            target.open("w", encoding="utf-8", newline="") as out,
        ):
            shutil.copyfileobj(source, out, BLOCK)
    return UnpackingNotes(report.counts())


def _write_records(
    file: DataFile, location: DataLocation, report: ReadReport, target: Path
) -> UnpackingNotes:
    reader = StructuredFiles(file.path, [file], location.columns)
    tally, progress, is_complete = RecordTally(file.name, report), ReadProgress("unpacking data"), False
    try:
        with target.open("wb") as out:
            for where, record in reader.text_entries(TextFile.of(file), file, report):
                if isinstance(record, UnusableExample):
                    tally.skip(where, record)
                else:
                    tally.used += 1
                    progress.add(out.write(json.dumps(record).encode() + b"\n"))
        is_complete = True
        tally.check()
    except NoExamples as reason:
        raise NoExamples(str(reason) or f"is left out as {report.skipped}", fix=reason.fix) from None
    except DataError as error:
        if not is_complete:
            report.skip(SkipReason.DAMAGED, f"the rest of {file.name}, after {tally.used:,} records")
        what = error.what.replace(f"read {file.path.name}", f"read {printable_name(file.name)}", 1)
        return UnpackingNotes(report.counts(), True, (what, error.why, error.fix))
    return UnpackingNotes(report.counts(), tally.is_doubtful)


def _write_table(batches: Iterable[Any], target: Path) -> None:
    """Write an Arrow stream, or an empty file if there are no rows."""
    import pyarrow

    with ExitStack() as stack:
        out, writer = stack.enter_context(target.open("wb")), None
        for batch in batches:
            writer = writer or stack.enter_context(pyarrow.ipc.new_stream(out, batch.schema))
            writer.write_batch(batch)
