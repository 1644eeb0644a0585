"""The files of weights of a Hugging Face model: as pieces with a hash each, and in the folder that every member has.

Owns ``runs/<run>/base/``, with config, tokenizer and weights. A file of weights there is a link to where it lies here
already, or was put together from pieces (``node.model.fetch``), each written at its place in a ``.part`` file: a later
life fetches only what is missing. Whichever way a file came, all of it was read and checked before anybody uses it, and
members are served from it (``ShardStore.lend``).

Reading, hashing and writing happen in threads, a piece at a time.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import structlog
import trio
from blake3 import blake3

from gossamer.gossip.blobs.manifests import Shard, ref_of
from gossamer.gossip.blobs.messages import CHUNK_BYTES, Outline
from gossamer.gossip.blobs.store import ShardStore
from gossamer.gossip.messages import ShardRef
from gossamer.node.home.config import format_bytes
from gossamer.training.models.base_weights import BaseError
from gossamer.training.models.pretrained import PIECE_BYTES, Pretrained, WeightsFile

FOLDER = "base"
"""Below the folder of the run."""
PART_SUFFIX = ".part"

log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class Piece:
    """A part of a file, which travels as a shard."""

    file: str
    start: int
    ref: ShardRef


def pieces_of(file: WeightsFile) -> list[Piece]:
    """The pieces that make up ``file``, in order."""
    return [
        Piece(file.name, start, ShardRef(root=bytes.fromhex(root), size=min(PIECE_BYTES, file.size - start)))
        for start, root in zip(range(0, file.size, PIECE_BYTES), file.pieces, strict=True)
    ]


async def describe_files(files: Iterable[Path]) -> tuple[WeightsFile, ...]:
    """``files`` of weights as everybody will check them. Raises OSError."""
    found = []
    for file in files:
        size = file.stat().st_size
        roots = [
            ref_of(await trio.to_thread.run_sync(_outline_in, file, start, PIECE_BYTES)).root.hex()
            for start in range(0, size, PIECE_BYTES)
        ]
        found.append(WeightsFile(name=file.name, size=size, pieces=tuple(roots)))
    return tuple(found)


class ModelFolder:
    """The model of a run below ``run_folder``, the root of the disk that ``store`` is on."""

    def __init__(self, run_folder: Path, store: ShardStore) -> None:
        self.path = run_folder / FOLDER
        self._store = store
        self._files: dict[str, WeightsFile] = {}
        self._missing: dict[str, set[Piece]] = {}

    @property
    def missing(self) -> list[Piece]:
        """The pieces that are not here, in the order of the model."""
        return [
            piece
            for name, missing in self._missing.items()
            for piece in pieces_of(self._files[name])
            if piece in missing
        ]

    async def take(self, pretrained: Pretrained, *, own: Path | None, elsewhere: Sequence[Path]) -> None:
        """Have what this machine has of the model; the rest is ``missing`` then.

        ``own`` is a directory that must hold this very model, ``elsewhere`` are those that may. Raises BaseError where
        ``own`` differs, and where there is no room for what is missing.
        """
        await trio.to_thread.run_sync(_write_texts, self.path, pretrained.files())
        size = sum(file.size for file in pretrained.weights)
        log.info("checking the model's files", folder=str(self.path), size=format_bytes(size))
        for file in pretrained.weights:
            self._files[file.name] = file
            if not await self._is_here(file, own, elsewhere):
                part = self._part(file)
                sound = await _sound(part, pieces_of(file), all_of_it=False)
                self._lend(sound, part)
                self._missing[file.name] = set(pieces_of(file)) - sound.keys()
                if not self._missing[file.name]:
                    self._finish(file)
        self._check_room()

    async def keep(self, piece: Piece, data: bytes) -> bool:
        """Put a piece in its place, if ``data`` is what its hash says. Raises OSError."""
        outline = await trio.to_thread.run_sync(lambda: Shard.of(data).outline)
        if ref_of(outline) != piece.ref:
            return False
        file = self._files[piece.file]
        part = self._part(file)
        await trio.to_thread.run_sync(_write_at, part, piece.start, data, file.size)
        self._lend({piece: outline}, part)
        self._missing[file.name].discard(piece)
        if not self._missing[file.name]:
            self._finish(file)
        return True

    async def _is_here(self, file: WeightsFile, own: Path | None, elsewhere: Sequence[Path]) -> bool:
        """Whether the whole file is in the folder, or could be linked into it."""
        target = self.path / file.name
        places = [self.path, *([own] if own is not None else elsewhere)]
        for place in places:
            sound = await _sound(place / file.name, pieces_of(file), all_of_it=True)
            if sound:
                if place != self.path:
                    await trio.to_thread.run_sync(_link, place / file.name, target)
                self._lend(sound, target)
                return True
            if place == own:
                raise BaseError(
                    f"{own / file.name} is not what this run starts from",
                    why="all members start from the same files, which the run spec names by hash",
                    fix="leave --base out, and base_path in config.toml: the model is fetched then",
                )
        if target.is_file() and not target.is_symlink():
            target.replace(self._part(file))  # Most of a damaged file is still good.
        return False

    def _finish(self, file: WeightsFile) -> None:
        del self._missing[file.name]
        self._part(file).replace(self.path / file.name)
        self._store.moved(f"{FOLDER}/{self._part(file).name}", f"{FOLDER}/{file.name}")

    def _lend(self, outlines: Mapping[Piece, Outline], path: Path) -> None:
        for piece, outline in outlines.items():
            self._store.lend(outline, f"{FOLDER}/{path.name}", piece.start)

    def _part(self, file: WeightsFile) -> Path:
        return self.path / (file.name + PART_SUFFIX)

    def _check_room(self) -> None:
        needed, free = sum(piece.ref.size for piece in self.missing), shutil.disk_usage(self.path).free
        if needed > free:
            raise BaseError(
                f"there is no room for the model: {format_bytes(needed)} are missing, {format_bytes(free)} are free",
                why=f"every member keeps it, in {self.path}",
                fix="free some space    or name another folder: --home PATH",
            )


# --- in threads -------------------------------------------------------------------------------------------------------


async def _sound(path: Path, pieces: Sequence[Piece], *, all_of_it: bool) -> dict[Piece, Outline]:
    """The pieces that ``path`` has, with the hashes of their chunks; none unless all, where ``all_of_it`` is asked."""
    found: dict[Piece, Outline] = {}
    if all_of_it and await trio.to_thread.run_sync(_size_of, path) != sum(piece.ref.size for piece in pieces):
        return {}
    for piece in pieces:
        try:
            outline = await trio.to_thread.run_sync(_outline_in, path, piece.start, piece.ref.size)
        except OSError:
            return {}
        if ref_of(outline) == piece.ref:
            found[piece] = outline
        elif all_of_it:
            return {}
    return found


def _size_of(path: Path) -> int | None:
    try:
        return path.stat().st_size
    except OSError:
        return None


def _outline_in(path: Path, start: int, size: int) -> Outline:
    hashes, left = [], size
    with path.open("rb") as file:
        file.seek(start)
        while left and (chunk := file.read(min(left, CHUNK_BYTES))):
            hashes.append(blake3(chunk).digest())
            left -= len(chunk)
    return Outline(size=size - left, chunks=hashes)


def _write_texts(folder: Path, texts: Mapping[str, bytes]) -> None:
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    for name, data in texts.items():
        (folder / name).write_bytes(data)


def _write_at(path: Path, start: int, data: bytes, file_size: int) -> None:
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        if os.fstat(descriptor).st_size != file_size:
            os.ftruncate(descriptor, file_size)
        view = memoryview(data)
        while view:
            written = os.pwrite(descriptor, view, start)
            view, start = view[written:], start + written
    finally:
        os.close(descriptor)


def _link(found: Path, target: Path) -> None:
    """Have ``found`` at ``target`` too, without a copy where the file system allows it."""
    target.unlink(missing_ok=True)
    found = found.resolve()
    with contextlib.suppress(OSError):
        if found.is_relative_to(target.parents[2].resolve()):
            return os.link(
                found, target
            )  # Of another run in this home, whose folder may be deleted any time.
        return target.symlink_to(found)
    shutil.copyfile(found, target)
    return None
