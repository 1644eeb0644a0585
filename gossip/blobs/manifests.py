"""What a shard is called, on the wire and on disk, and the chunks that it is sent in."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import trio
from blake3 import blake3

from gossamer.common.buffers import Data
from gossamer.common.cbor import encode
from gossamer.common.errors import GossamerError
from gossamer.gossip.blobs.messages import CHUNK_BYTES, Outline
from gossamer.gossip.messages import ShardRef

FOLDER = "shards"

Source = Data | Callable[[], Data]
"""Bytes, or what works them out once somebody wants them."""


class ShardMissing(GossamerError):
    """The shard is not held, or its file turned out to be damaged."""


def data_of(source: Source) -> Data:
    """The bytes themselves."""
    return source() if callable(source) else source


@dataclass(frozen=True, slots=True, eq=False)
class Shard:
    """Bytes that have been hashed already."""

    source: Source
    """Of a tensor's memory perhaps: nobody changes it."""
    outline: Outline
    ref: ShardRef

    @property
    def data(self) -> Data:
        """Its bytes."""
        return data_of(self.source)

    @classmethod
    def of(cls, data: Data) -> Shard:
        """Hash all of ``data`` now, about 0.5 ms for each chunk: no work for the event loop where there are many."""
        view = memoryview(data)
        hashes = [
            blake3(view[start : start + CHUNK_BYTES]).digest() for start in range(0, len(view), CHUNK_BYTES)
        ]
        outline = Outline(size=len(view), chunks=hashes)
        return cls(data, outline, ref_of(outline))


class Outliner:
    """Hashes a shard of ``size`` bytes whose parts pass by in any order, and are gone afterwards."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._hashers = [blake3() for _ in range(0, size, CHUNK_BYTES)]
        self._due = list(range(0, size, CHUNK_BYTES))
        """By chunk, the byte of the shard that is to be hashed next."""
        self._early: dict[int, bytes] = {}
        """Parts that came before their turn in a chunk, by where they begin."""

    def add(self, start: int, data: memoryview) -> None:
        """The bytes from ``start`` on."""
        while data:
            index, offset = divmod(start, CHUNK_BYTES)
            part, data = data[: CHUNK_BYTES - offset], data[CHUNK_BYTES - offset :]
            if start == self._due[index]:
                self._hash(index, part)
            else:
                self._early[start] = bytes(part)
            start += len(part)

    def _hash(self, index: int, part: Data) -> None:
        while part:
            self._hashers[index].update(part)
            self._due[index] += len(part)
            part = self._early.pop(self._due[index], b"")

    def shard(self, source: Source) -> Shard:
        """Once every byte was added; ``source`` has the same."""
        outline = Outline(size=self._size, chunks=[hasher.digest() for hasher in self._hashers])
        return Shard(source, outline, ref_of(outline))


async def outline_of(data: bytes) -> tuple[ShardRef, Outline]:
    """The name of ``data`` and its chunk hashes; lets other tasks run between chunks (about 0.5 ms each)."""
    hashes = []
    view = memoryview(data)
    for start in range(0, len(view), CHUNK_BYTES):
        if start:
            await trio.lowlevel.checkpoint()
        hashes.append(blake3(view[start : start + CHUNK_BYTES]).digest())
    outline = Outline(size=len(data), chunks=hashes)
    return ref_of(outline), outline


def ref_of(outline: Outline) -> ShardRef:
    """The shard that ``outline`` describes."""
    return ShardRef(root=blake3(encode(outline)).digest(), size=outline.size)


def chunk_count(ref: ShardRef) -> int:
    """How many chunks a shard is cut into."""
    return -(-ref.size // CHUNK_BYTES)


def chunk_size(ref: ShardRef, index: int) -> int:
    """Bytes of chunk ``index``; 0 or less when the shard has no such chunk."""
    return min(CHUNK_BYTES, ref.size - index * CHUNK_BYTES)


def path_of(ref: ShardRef) -> str:
    """Where a node keeps it."""
    return f"{FOLDER}/{ref.root.hex()}-{ref.size}"


def ref_in(path: str) -> ShardRef | None:
    """The shard whose file that is."""
    root, _, size = path.removeprefix(f"{FOLDER}/").partition("-")
    try:
        return ShardRef(root=bytes.fromhex(root), size=int(size)) if len(root) == 64 else None
    except ValueError:
        return None
