"""Content addresses of blobs: chunking, manifests and file names."""

from collections.abc import Callable
from dataclasses import dataclass

import trio
from blake3 import blake3

from gossamer.common.buffers import Data
from gossamer.common.cbor import encode
from gossamer.common.errors import GossamerError
from gossamer.gossip.blobs.messages import CHUNK_BYTES, Manifest
from gossamer.gossip.messages import BlobRef

FOLDER = "shards"

BlobSource = Data | Callable[[], Data]


class BlobMissing(GossamerError):
    """The blob is not in the store, or its file is damaged."""


def data_of(source: BlobSource) -> Data:
    return source() if callable(source) else source


@dataclass(frozen=True, slots=True, eq=False)
class Blob:
    source: BlobSource
    """May be a view of a tensor's memory, which must then not be modified."""
    manifest: Manifest
    ref: BlobRef

    @property
    def data(self) -> Data:
        return data_of(self.source)

    @classmethod
    def of(cls, data: Data) -> Blob:
        """Hash ``data`` synchronously. This takes about 0.5 ms per chunk, so hash large blobs off the event loop."""
        view = memoryview(data)
        hashes = [
            blake3(view[start : start + CHUNK_BYTES]).digest() for start in range(0, len(view), CHUNK_BYTES)
        ]
        manifest = Manifest(size=len(view), chunks=hashes)
        return cls(data, manifest, ref_of(manifest))


class ManifestBuilder:
    """Hashes a blob of ``size`` bytes incrementally from parts that arrive in any order."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._hashers = [blake3() for _ in range(0, size, CHUNK_BYTES)]
        self._next_offsets = list(range(0, size, CHUNK_BYTES))
        """For each chunk, the offset in the blob of the next byte to hash."""
        self._out_of_order: dict[int, bytes] = {}
        """Parts that arrived before the preceding bytes of their chunk, by offset."""

    def add(self, start: int, data: memoryview) -> None:
        """Add the bytes at offset ``start``. The caller may reuse ``data`` afterwards."""
        while data:
            index, offset = divmod(start, CHUNK_BYTES)
            part, data = data[: CHUNK_BYTES - offset], data[CHUNK_BYTES - offset :]
            if start == self._next_offsets[index]:
                self._hash(index, part)
            else:
                self._out_of_order[start] = bytes(part)
            start += len(part)

    def _hash(self, index: int, part: Data) -> None:
        while part:
            self._hashers[index].update(part)
            self._next_offsets[index] += len(part)
            part = self._out_of_order.pop(self._next_offsets[index], b"")

    def blob(self, source: BlobSource) -> Blob:
        """Return the blob after all bytes have been added. ``source`` must yield the same bytes."""
        manifest = Manifest(size=self._size, chunks=[hasher.digest() for hasher in self._hashers])
        return Blob(source, manifest, ref_of(manifest))


async def manifest_of(data: Data) -> tuple[BlobRef, Manifest]:
    """Return the address and manifest of ``data``, yielding to other tasks after each chunk (about 0.5 ms)."""
    hashes = []
    view = memoryview(data)
    for start in range(0, len(view), CHUNK_BYTES):
        if start:
            await trio.lowlevel.checkpoint()
        hashes.append(blake3(view[start : start + CHUNK_BYTES]).digest())
    manifest = Manifest(size=len(data), chunks=hashes)
    return ref_of(manifest), manifest


def ref_of(manifest: Manifest) -> BlobRef:
    return BlobRef(root=blake3(encode(manifest)).digest(), size=manifest.size)


def chunk_count(ref: BlobRef) -> int:
    return -(-ref.size // CHUNK_BYTES)


def chunk_size(ref: BlobRef, index: int) -> int:
    """Return the size of chunk ``index``, or a value of 0 or less if the blob has no such chunk."""
    return min(CHUNK_BYTES, ref.size - index * CHUNK_BYTES)


def path_of(ref: BlobRef) -> str:
    return f"{FOLDER}/{ref.root.hex()}-{ref.size}"


def ref_from_path(path: str) -> BlobRef | None:
    """Return the content address encoded in a file name, or None if the name is not that of a blob."""
    root, _, size = path.removeprefix(f"{FOLDER}/").partition("-")
    try:
        return BlobRef(root=bytes.fromhex(root), size=int(size)) if len(root) == 64 else None
    except ValueError:
        return None
