"""Large files that every member needs: their division into hashed segments, and the folders that hold them.

``runs/<run>/base/`` contains the config, the tokenizer and the weights, and ``data/`` any shared data. Each
large file is either a link to an existing local copy or is assembled from segments (``node.downloads.fetch``). Segments
are written in place in a ``.part`` file, so a restart fetches only the missing ones. Every file is fully verified
before use, and other members are served directly from it as file-backed blobs.

Reading, hashing and writing run in threads, one segment at a time.
"""

import contextlib
import os
import shutil
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import structlog
import trio
from blake3 import blake3

from gossamer.common.disk_space import require_space
from gossamer.common.formatting import format_bytes
from gossamer.common.system.files import delete_when_free, link_or_copy, open_descriptor, replace
from gossamer.gossip.blobs.manifests import Blob, ref_of
from gossamer.gossip.blobs.messages import CHUNK_BYTES, Manifest
from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.messages import BlobRef
from gossamer.node.downloads.disk_space import warn_if_export_would_not_fit
from gossamer.node.downloads.subjects import MODEL, Subject
from gossamer.node.home.folder import BASE_FOLDER
from gossamer.training.models.formats.base_weights import BaseError
from gossamer.training.models.formats.original_folder import note_original
from gossamer.training.models.formats.weight_files import RESTORE_BASE
from gossamer.training.models.pretrained import SEGMENT_BYTES, Pretrained, WeightsFile

FOLDER = BASE_FOLDER
PART_SUFFIX = ".part"

log = structlog.get_logger()


class SegmentedFile(NamedTuple):
    name: str
    size: int
    segments: tuple[str, ...]
    """The segments' root hashes in hex, in order."""


type HashedFile = SegmentedFile | WeightsFile


@dataclass(frozen=True, slots=True)
class Segment:
    """A byte range of a file that is transferred as one blob."""

    file: str
    start: int
    ref: BlobRef


def segments_of(file: HashedFile) -> list[Segment]:
    return [
        Segment(
            file.name, start, BlobRef(root=bytes.fromhex(root), size=min(SEGMENT_BYTES, file.size - start))
        )
        for start, root in zip(range(0, file.size, SEGMENT_BYTES), file.segments, strict=True)
    ]


def check_segment_count(name: str, size: int, segments: Sequence[str]) -> None:
    """Raise ValueError unless a file of ``size`` bytes has this many segments."""
    if len(segments) != -(-size // SEGMENT_BYTES):
        raise ValueError(f"{name} has {size:,} bytes in {len(segments):,} segments")


def segment_hashes(file: Path, size: int) -> tuple[str, ...]:
    """Return the hashes of the segments in the first ``size`` bytes of ``file``. Raises OSError."""
    return tuple(_segment_hash(file, start, size) for start in range(0, size, SEGMENT_BYTES))


def _segment_hash(file: Path, start: int, size: int) -> str:
    return ref_of(_read_manifest(file, start, min(SEGMENT_BYTES, size - start))).root.hex()


async def describe_files(files: Iterable[Path]) -> tuple[WeightsFile, ...]:
    """Return the name, size and segment hashes of each weight file. Raises OSError."""
    described = []
    for file in files:
        size = file.stat().st_size
        roots = [
            await trio.to_thread.run_sync(_segment_hash, file, start, size)
            for start in range(0, size, SEGMENT_BYTES)
        ]
        described.append(WeightsFile(name=file.name, size=size, segments=tuple(roots)))
    return tuple(described)


def check_weight_files(folder: Path, pretrained: Pretrained) -> None:
    """Raise BaseError unless the weight files in ``folder`` match the run's hashes. Blocks while it reads them."""
    for file in pretrained.weights:
        path = folder / file.name
        try:
            matches = (
                ref_of(_read_manifest(path, each.start, each.ref.size)) == each.ref
                for each in segments_of(file)
            )
            problem = "" if path.stat().st_size == file.size and all(matches) else "has changed"
        except OSError as error:
            problem = f"cannot be read: {error.strerror}"
        if problem:
            raise BaseError(
                f"the base model's file {path.resolve()} {problem}",
                why="the trained weights are intact, but they apply only to the exact model that the run started from",
                fix=[
                    "put the original file back, or name its new folder: gossamer run --base FOLDER",
                    f"or {RESTORE_BASE}",
                ],
            )


class SegmentFolder:
    """A folder of hashed files in ``run_folder``. They are served by ``store``, if any, whose disk has that root."""

    def __init__(self, run_folder: Path, name: str, store: BlobStore | None, subject: Subject) -> None:
        self.path = run_folder / name
        self.subject = subject
        self._store = store
        self._files: dict[str, HashedFile] = {}
        self._missing: dict[str, set[Segment]] = {}

    @property
    def missing(self) -> list[Segment]:
        return [
            segment
            for name, missing in self._missing.items()
            for segment in segments_of(self._files[name])
            if segment in missing
        ]

    def begin(self, size: int) -> None:
        """Create the folder, for files of ``size`` bytes in all."""
        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        doing = f"checking the {self.subject.noun}'s files"
        log.info(doing, activity=True, folder=str(self.path), size=format_bytes(size))

    async def link(self, file: HashedFile, copies: Sequence[Path]) -> bool:
        """Return whether the complete file is in the folder, after linking it to one of ``copies`` if necessary."""
        target = self.path / file.name
        for copy in [target, *copies]:
            if valid := await _valid_segments(copy, segments_of(file), require_all=True):
                if copy != target:
                    await trio.to_thread.run_sync(_link, copy, target)
                self._serve_from(valid, target)
                return True
        return False

    async def resume(self, file: HashedFile, *, copy_of: Path | None = None) -> None:
        """Keep the intact segments of an earlier download, or of the file ``copy_of``. Add the rest to ``missing``."""
        self._files[file.name] = file
        target, part = self.path / file.name, self._part(file)
        # Most of a damaged file is still good. One with a hard link may also be the user's, which must not change.
        is_damaged = target.is_file() and not target.is_symlink()
        if copy_of is None and is_damaged and target.stat().st_nlink > 1:
            copy_of = target
        if copy_of is not None:
            self._check_free_space(file.size)
            await trio.to_thread.run_sync(shutil.copyfile, copy_of, part)
        elif is_damaged:
            replace(target, part)
        if (_size_of(part) or 0) > file.size:
            os.truncate(part, file.size)
        valid = await _valid_segments(part, segments_of(file), require_all=False)
        self._serve_from(valid, part)
        self._missing[file.name] = set(segments_of(file)) - valid.keys()
        if not self._missing[file.name]:
            self._finish(file)

    def check_free_space(self, copied: int = 0) -> int:
        """Return the free bytes after the download. Raises DiskFull if it and ``copied`` bytes would not fit."""
        return self._check_free_space(copied + sum(segment.ref.size for segment in self.missing))

    async def write_segment(self, segment: Segment, data: bytes) -> bool:
        """Write a segment and return True, or return False if ``data`` does not match its hash. Raises OSError."""
        manifest = await trio.to_thread.run_sync(lambda: Blob.of(data).manifest)
        if ref_of(manifest) != segment.ref:
            return False
        file = self._files[segment.file]
        part = self._part(file)
        await trio.to_thread.run_sync(_write_at, part, segment.start, data)
        self._serve_from({segment: manifest}, part)
        self._missing[file.name].discard(segment)
        if not self._missing[file.name]:
            self._finish(file)
        return True

    async def copy_matching(self, source: Path) -> None:
        """Take the missing segments that the files in the folder ``source`` have. Raises OSError."""
        for segment in self.missing:
            with contextlib.suppress(FileNotFoundError):
                await self.write_segment(
                    segment, await trio.to_thread.run_sync(_read_segment, source, segment)
                )

    def _finish(self, file: HashedFile) -> None:
        del self._missing[file.name]
        replace(self._part(file), self.path / file.name)
        if self._store is not None:
            self._store.rename_file(
                f"{self.path.name}/{self._part(file).name}", f"{self.path.name}/{file.name}"
            )

    def _serve_from(self, manifests: Mapping[Segment, Manifest], path: Path) -> None:
        if self._store is None:
            return
        for segment, manifest in manifests.items():
            self._store.add_file_backed(manifest, f"{self.path.name}/{path.name}", segment.start)

    def _part(self, file: HashedFile) -> Path:
        return self.path / (file.name + PART_SUFFIX)

    def _check_free_space(self, needed: int) -> int:
        return require_space(
            self.path,
            needed,
            f"the {self.subject.noun}",
            why=f"every member stores a copy, in {self.path}",
            fix=["free some space", "or choose another folder: --home PATH"],
        )


class ModelFolder(SegmentFolder):
    """A run's model folder."""

    def __init__(self, run_folder: Path, store: BlobStore) -> None:
        super().__init__(run_folder, FOLDER, store, MODEL)

    async def fill_from_local(
        self, pretrained: Pretrained, *, own: Path | None, elsewhere: Sequence[Path]
    ) -> None:
        """Fill the folder from local copies of the model, and list the remaining segments in ``missing``.

        ``own`` is a directory that must contain exactly this model, and ``elsewhere`` lists directories that
        might. Raises BaseError if ``own`` differs, and DiskFull if the missing segments would not fit on the disk.
        """
        size = sum(file.size for file in pretrained.weights)
        self.begin(size)
        await trio.to_thread.run_sync(_write_texts, self.path, pretrained.files())
        for file in pretrained.weights:
            if await self.link(
                file, [folder / file.name for folder in (elsewhere if own is None else [own])]
            ):
                continue
            if own is not None:
                raise BaseError(
                    f"{own / file.name} does not match the base model of this run",
                    why="all members start from the same files, which the run spec identifies by hash",
                    fix="remove --base, and base_path in config.toml, so that the model is downloaded",
                )
            await self.resume(file)
        if own is not None:
            note_original(self.path, own)
        free_after = self.check_free_space()
        if self.missing:
            warn_if_export_would_not_fit(size, free_after)


async def _valid_segments(
    path: Path, segments: Sequence[Segment], *, require_all: bool
) -> dict[Segment, Manifest]:
    """Return the intact segments in ``path`` with their manifests. With ``require_all``, return all of them or none."""
    valid: dict[Segment, Manifest] = {}
    size = sum(segment.ref.size for segment in segments)
    if require_all and await trio.to_thread.run_sync(_size_of, path) != size:
        return {}
    for segment in segments:
        try:
            manifest = await trio.to_thread.run_sync(_read_manifest, path, segment.start, segment.ref.size)
        except OSError:
            return {}
        if ref_of(manifest) == segment.ref:
            valid[segment] = manifest
        elif require_all:
            return {}
    return valid


def _size_of(path: Path) -> int | None:
    try:
        return path.stat().st_size
    except OSError:
        return None


def _read_manifest(path: Path, start: int, size: int) -> Manifest:
    hashes, left = [], size
    with path.open("rb") as file:
        file.seek(start)
        while left and (chunk := file.read(min(left, CHUNK_BYTES))):
            hashes.append(blake3(chunk).digest())
            left -= len(chunk)
    return Manifest(size=size - left, chunks=hashes)


def _read_segment(folder: Path, segment: Segment) -> bytes:
    with (folder / segment.file).open("rb") as file:
        file.seek(segment.start)
        return file.read(segment.ref.size)


def _write_texts(folder: Path, texts: Mapping[str, bytes]) -> None:
    for name, data in texts.items():
        (folder / name).write_bytes(data)


def _write_at(path: Path, start: int, data: bytes) -> None:
    """The write itself extends the file. On Windows, ``truncate`` would write zeros over other threads' segments."""
    with os.fdopen(open_descriptor(path, os.O_RDWR | os.O_CREAT, 0o600), "r+b") as file:
        file.seek(start)
        file.write(data)


def _link(source: Path, target: Path) -> None:
    """Make ``source`` available at ``target``. A hard link keeps it there if the original is moved or replaced."""
    delete_when_free(target)
    source = source.resolve()
    try:
        os.link(source, target)
    except OSError:
        if source.is_relative_to(target.parents[2].resolve()):  # Another run may be removed at any time.
            shutil.copyfile(source, target)
        else:
            link_or_copy(source, target)
