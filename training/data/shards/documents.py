"""The documents of large data, one shard at a time."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import accumulate
from pathlib import Path
from typing import Literal

import msgspec
from blake3 import blake3

from gossamer.common.formatting import format_bytes
from gossamer.training.data.documents import DataError, Document, Text
from gossamer.training.data.files.encodings import READ_ERRORS
from gossamer.training.data.files.fingerprints import total_size
from gossamer.training.data.files.notes import encode_note, read_note
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.loading.user_data import CACHE_VERSION, UserData, bounded
from gossamer.training.data.parsing.record_tally import NoExamples
from gossamer.training.data.read_report import ReadProgress, ReadReport, log
from gossamer.training.data.shards.downloads import with_divided_json
from gossamer.training.data.shards.layout import Extent, ShardLayout
from gossamer.training.data.shards.pieces import END, PieceReader
from gossamer.training.data.shards.repeats import Fragment, Repeats, find_repeats
from gossamer.training.data.shards.review import FileReview
from gossamer.training.data.shards.sources import (
    TEXT,
    SourceFile,
    local_sources,
    remote_sources,
    usable_files,
)
from gossamer.training.data.shards.store import ShardStore
from gossamer.training.data.shards.unpacking import UnpackingNotes, row_group_bytes, unpack

TOKENIZED_WHOLE_BYTES_MAX = 4 << 20
"""Data up to this size is tokenized before the first step."""
READ_WHOLE_BYTES_MAX = 64 << 20
"""Data up to this size is downloaded whole, measured exactly, and held in memory by a byte-level model."""
SHARD_TEXT_BYTES_MAX = 512 << 20
SEARCHED_SHARDS_MAX = 64
"""At most this many shards are read to find the first documents, or the held-out ones."""
COMPARED_BYTES_MAX = 4 << 30
"""Up to this size, all files are read before the first step, to find repeated texts."""
ANSWERS_PROBED = 100
"""A file that begins with this many conversations or pairs is not searched for texts."""
REMEMBERED_SOURCES = 8
DOWNLOADS_AT_ONCE = 8
DOWNLOADING = "downloading data"
FOLDER = "shards"
"""Their place in a token cache."""

Source = Literal["text", "jsonl"]

_found_repeats: dict[str, Repeats] = {}
"""Those of the last few sources. A command opens its data several times, and has no cache on disk."""


def is_sharded(source: str, location: DataLocation, *, is_tokenized: bool = False) -> bool:
    """Return whether the data is too large to prepare at once, in a run that may shard it. Raises DataError."""
    if location.remote is not None:
        return True
    if not location.may_shard or source not in ("text", "jsonl"):
        return False
    data = UserData("text" if source == "text" else "jsonl", location, ReadReport())
    return is_large(data, is_tokenized=is_tokenized)


def is_large(data: UserData, *, is_tokenized: bool) -> bool:
    limit = TOKENIZED_WHOLE_BYTES_MAX if is_tokenized else READ_WHOLE_BYTES_MAX
    if (
        total_size([file for split, reader in data.readers() if split == "train" for file in reader.files])
        <= limit
    ):
        return False
    used = (file.size for split, file, _ in usable_files(data, ReadReport()) if split == "train")
    return any(size > limit for size in accumulate(used))


def samples_folder(location: DataLocation) -> Path | None:
    """Return where commands keep what they download, for the next command and for the node."""
    return location.path.with_name(".samples") if location.remote and location.path else None


class Shards:
    """The shards of one split. All methods raise GossamerError."""

    reader = PieceReader

    def __init__(self, files: Sequence[SourceFile], location: DataLocation, store: ShardStore) -> None:
        self.files = files
        self._layout = ShardLayout(files, row_group_bytes(files, store))
        self.size = self._layout.size
        self.caveat, self.block_stripes = self._layout.caveat, self._layout.block_stripes
        self._progress = ReadProgress(DOWNLOADING)
        self._announced = 0
        self._location = location
        self._store = store
        self.review = FileReview(files, location)
        self._first = 0
        """The shard of the layout that has the number 0."""
        self.repeats = Repeats()
        self._first_pieces: dict[Extent, int] = {}

    def __len__(self) -> int:
        return len(self._layout)

    @property
    def is_quick_to_read(self) -> bool:
        """Whether all shards can be read, though not tokenized, before the first step."""
        return self._location.remote is None and self.size <= READ_WHOLE_BYTES_MAX // 4

    @property
    def is_compared(self) -> bool:
        """Whether all of the data can be searched for repeated texts."""
        return self._location.remote is None and self.size <= COMPARED_BYTES_MAX

    def size_of(self, shard: int) -> float:
        return self._layout.size_of((self._first + shard) % len(self))

    def documents(self, shard: int, report: ReadReport) -> list[Document]:
        documents = _bounded(self._documents((self._first + shard) % len(self), report))
        report.documents += len(documents)
        return documents

    def first_shards(self, report: ReadReport) -> Iterator[tuple[int, list[Document]]]:
        """Yield each shard's number and documents. Unlike later reads, these refuse data that is unusable."""
        for shard in range(min(len(self), SEARCHED_SHARDS_MAX)):
            documents = self.documents(shard, report)
            self.review.check()
            yield shard, documents

    def begin_with(self, is_useful: Callable[[list[Document]], bool]) -> None:
        """Number the shards from the first useful one. Very long records leave some shards empty."""
        report = ReadReport()
        for shard, documents in self.first_shards(report):
            if is_useful(documents):
                self._first += shard
                return
        raise self.review.why_empty(report)

    def drop_repeats(self) -> None:
        """Read all files, unless the result is cached. From now on, a text is only in the shard of its first copy."""
        extents = self._layout.extents()
        starts = accumulate((each.pieces for each in extents), initial=0)
        self._first_pieces = dict(zip(extents, starts, strict=False))
        facts = [
            (self._name_of(each), each.pieces, each.file.local and each.file.local.encoding)
            for each in extents
        ]
        name = f"{blake3(msgspec.msgpack.encode([CACHE_VERSION, facts])).hexdigest(16)}.repeats"

        def write(path: Path) -> None:
            progress = ReadProgress("looking for repeated texts", self.size)
            fragments = (self._fragments(each, progress) for each in extents)
            path.write_bytes(encode_note(_found_repeats.get(name) or find_repeats(fragments, path.parent)))

        self.repeats = _found_repeats[name] = self._store.note(name, write, Repeats)
        if len(_found_repeats) > REMEMBERED_SOURCES:
            del _found_repeats[next(iter(_found_repeats))]

    def _fragments(self, extent: Extent, progress: ReadProgress) -> Iterator[Fragment]:
        """The shards report what cannot be read."""
        first, is_cut, has_texts, done = self._first_pieces[extent], extent.file.is_plain_text, False, 0
        piece_bytes = len(extent.used_bytes) // max(1, extent.pieces)
        with suppress(NoExamples, *READ_ERRORS):
            reader = self.reader(extent, self._unpacked(extent)[0], self._location)
            for count, (piece, _, document) in enumerate(reader.numbered(range(extent.pieces))):
                if not (has_texts := has_texts or isinstance(document, Text)) and count >= ANSWERS_PROBED:
                    break
                if piece > done:
                    progress.add((piece - done) * piece_bytes)
                    done = piece
                yield first + piece, document, is_cut
        progress.add((extent.pieces - done) * piece_bytes)
        if not extent.file.is_read_in_place:
            self._store.trim()

    def _without_repeats(
        self, extent: Extent, numbered: Iterator[tuple[int, int, Document]]
    ) -> Iterator[Document]:
        first = self._first_pieces.get(extent, 0)
        for piece, number, document in numbered:
            is_repeat = isinstance(document, Text) and self.repeats.has(first + piece, number)
            if document is not END and not is_repeat:
                yield document

    def _documents(self, shard: int, report: ReadReport) -> Iterator[Document]:
        pieces = {
            each: numbers
            for each, numbers in self._layout.pieces(shard).items()
            if self.review.is_usable(each)
        }
        if self._location.remote:
            self._announce_download(pieces)
        pool = ThreadPoolExecutor(DOWNLOADS_AT_ONCE if self._location.remote else 1)
        try:
            futures = {extent: pool.submit(self._unpacked, extent) for extent in pieces}
            for extent, future in futures.items():
                try:
                    path, notes = future.result()
                    reader = self.reader(extent, path, self._location)
                    documents = _bounded(self._without_repeats(extent, reader.numbered(pieces[extent])))
                except (NoExamples, *READ_ERRORS) as error:
                    self.review.note_failure(extent, error)
                    continue
                self.review.note_read(extent.file, reader)
                if notes:
                    self.review.note_unpacked(extent, notes)
                if self.review.is_usable(extent):
                    report.add(reader.report.counts())
                    yield from documents
        finally:
            pool.shutdown(cancel_futures=True)

    def _announce_download(self, extents: Iterable[Extent]) -> None:
        size = sum(
            each.file.size // each.parts for each in extents if not self._store.has(self._name_of(each))
        )
        self._progress = ReadProgress(DOWNLOADING, size)
        if size > READ_WHOLE_BYTES_MAX and size != self._announced:  # A retry is not announced again.
            log.info(DOWNLOADING, activity=True, brief=True, size=format_bytes(size))
        self._announced = size

    def _name_of(self, extent: Extent) -> str:
        file = extent.file
        changed_ns = file.local and file.local.changed_ns  # The fingerprint of a large file can miss an edit.
        key = (
            file.fingerprint,
            changed_ns,
            file.format,
            extent.number,
            extent.parts,
            self._location.columns.pairs,
        )
        return f"{blake3(msgspec.msgpack.encode(key)).hexdigest(16)}.extent"

    def _unpacked(self, extent: Extent) -> tuple[Path | None, UnpackingNotes | None]:
        """Return the extent's copy, unless it is read in place."""
        if extent.file.is_read_in_place:
            return None, None
        name, found = self._name_of(extent), list[UnpackingNotes]()

        def write(path: Path) -> None:
            found.append(unpack(extent, self._store, self._location, self._progress, path))

        def write_notes(path: Path) -> None:
            if (
                not found and extent.file.local
            ):  # The copy was cached without them. They are not worth a download.
                write(path)
            path.write_bytes(encode_note(found[0]) if found else b"")

        path = self._store.file(name, write)
        if extent.file.access != "whole":
            return path, None
        return path, read_note(self._store.file(f"{name}.notes", write_notes), UnpackingNotes)


def _bounded(documents: Iterator[Document]) -> list[Document]:
    too_large = DataError(
        "the data holds far more text than the size of its files suggests",
        why=f"one excerpt expands to more than {format_bytes(SHARD_TEXT_BYTES_MAX)}",
        fix="use it uncompressed, as .jsonl or .txt files",
    )
    return list(bounded(documents, SHARD_TEXT_BYTES_MAX, too_large))


def stored_sources(
    data: UserData | None, location: DataLocation, folder: Path, report: ReadReport
) -> tuple[list[SourceFile], ShardStore]:
    """Return the files of ``data``, or else the streamed ones, and their cache in ``folder``. Raises GossamerError."""
    store = ShardStore(folder, fallback=samples_folder(location))
    if data:
        return local_sources(data, report), store
    assert location.remote is not None
    return with_divided_json(remote_sources(location.remote), store, READ_WHOLE_BYTES_MAX), store


class ShardedData:
    """The user's data as shards, which are cached in ``folder``. Raises GossamerError."""

    def __init__(self, source: Source, location: DataLocation, folder: Path, report: ReadReport) -> None:
        remote = location.remote
        data = None if remote else UserData(source, location, report)
        files, self.store = stored_sources(data, location, folder, report)
        report.files = len(files)
        self.location = location
        self.train, self.validation = (
            Shards([file for file in files if file.split == split], location, self.store)
            for split in ("train", "validation")
        )
        self.has_records = not all(file.is_plain_text for file in files)
        self.content = blake3(
            msgspec.msgpack.encode([(file.fingerprint, file.split, file.format == TEXT) for file in files])
        ).digest()
        if not (remote or len(self.train)):  # The reader of whole files knows why none is usable.
            next(UserData(source, location, ReadReport()).documents(ReadReport()), None)
        self.train.begin_with(bool)
        if self.train.is_compared:
            self.train.drop_repeats()
        if self.train.repeats.count:
            self.train.begin_with(bool)
        if self.train.caveat:
            report.note(self.train.caveat)
