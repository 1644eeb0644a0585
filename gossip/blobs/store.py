"""The content-addressed blob store: files in ``shards/`` and an in-memory cache, with a quota, pins and eviction.

Files are verified on read. A torn or corrupt file is deleted and reported as missing (BlobMissing), so that
it is fetched again, but a temporarily unreadable file is kept. Blobs are read for peers chunk by chunk, so a
reader costs no more memory than it is sent.
"""

import contextlib
import errno
import math
from collections.abc import Awaitable
from dataclasses import dataclass, field

import structlog
import trio
from blake3 import blake3

from gossamer.common.buffers import MAPPED_FILE_BYTES_MIN, Data
from gossamer.common.errors import GossamerError
from gossamer.gossip.blobs.cache import BlobCache
from gossamer.gossip.blobs.file_backed import FileBackedBlobs
from gossamer.gossip.blobs.manifests import (
    FOLDER,
    Blob,
    BlobMissing,
    ManifestBuilder,
    chunk_count,
    chunk_size,
    manifest_of,
    path_of,
    ref_from_path,
    ref_of,
)
from gossamer.gossip.blobs.messages import CHUNK_BYTES, Manifest
from gossamer.gossip.disk import Disk
from gossamer.gossip.messages import BlobRef

CACHE_BYTES = 256 << 20
IN_DEMAND_S = 60.0
"""A blob is in demand for this long after a chunk request, which is twice the timeout for sending a chunk."""
_WRITING = "being written"
"""The pin owner that protects a stored blob while its file is written."""


log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class StoreStatistics:
    blobs: int
    bytes_held: int
    """The bytes that count against the quota, including those held only in memory."""
    quota_bytes: int
    bytes_on_disk: int
    bytes_pinned: int
    bytes_in_memory: int
    damaged: int
    """Files that failed verification since startup."""
    evicted: int


class StoreFull(GossamerError):
    """The blob does not fit, because pinned blobs use up the quota or the disk is full."""


@dataclass(slots=True)
class _Entry:
    manifest: Manifest | None = None
    """Set once the bytes have been verified in this incarnation."""
    synced: bool = False
    """True if this incarnation has synced the file."""
    unreadable: bool = False
    """True after a read error, which may be temporary. The blob counts as missing, and ``put`` rewrites it."""
    requested_s: float = -math.inf  # When a peer last requested a chunk.
    owners: set[str] = field(default_factory=set)
    manifest_lock: trio.Lock = field(default_factory=trio.Lock)


class BlobStore:
    """Stores at most ``quota_bytes`` of blobs on ``disk``, and caches up to ``cache_bytes`` of them in memory."""

    def __init__(self, disk: Disk, *, quota_bytes: int, cache_bytes: int = CACHE_BYTES) -> None:
        self._disk = disk
        self._quota_bytes = quota_bytes
        self._memory = BlobCache(cache_bytes)
        self._entries: dict[BlobRef, _Entry] = {}
        """In the order in which they were last put."""
        self._file_backed = FileBackedBlobs(disk)
        self._bytes_held = 0
        self._damaged = 0
        self._evicted = 0
        self._writing = trio.Lock()
        self._putting: BlobRef | None = None
        """The blob that is being written and is not yet counted against the quota."""

    def raise_quota(self, size: int) -> None:
        self._quota_bytes = max(self._quota_bytes, size)

    def allow_volatile(self, size: int) -> None:
        """Raise the limit for volatile blobs to at least ``size`` bytes, which the caller holds in memory anyway."""
        self._memory.volatile_bytes_max = max(self._memory.volatile_bytes_max, size)

    async def load(self) -> None:
        """Index the blobs of earlier incarnations. Files are not verified until they are read."""
        for path, size in await self._disk.list(FOLDER):
            ref = ref_from_path(path)
            if ref is None or ref.size != size:
                await self._disk.delete(path)
            elif ref not in self._entries:  # put() or an earlier load() may have added it.
                self._add_entry(ref)

    def holds(self, ref: BlobRef) -> bool:
        """Return whether the blob is believed to be stored. Its bytes are verified only when they are read."""
        return ref in self._file_backed or (ref in self._entries and not self._entries[ref].unreadable)

    def add_file_backed(self, manifest: Manifest, path: str, start: int) -> None:
        """Serve a blob from offset ``start`` of a file, outside quota and eviction. It is missing once it changes."""
        self._file_backed.add(manifest, path, start)

    def forget_files(self, prefix: str) -> None:
        """Stop serving from the files whose paths begin with ``prefix``."""
        self._file_backed.forget_files(prefix)

    def rename_file(self, path: str, to: str) -> None:
        self._file_backed.rename_file(path, to)

    def blob_of(self, data: Data) -> Blob:
        """Hash ``data`` for ``put``, on any thread. Merges hash through the store, which the simulator scales."""
        return Blob.of(data)

    def blob_builder(self, size: int) -> ManifestBuilder:
        """Like ``blob_of``, for ``size`` bytes that arrive in parts."""
        return ManifestBuilder(size)

    async def _manifest_of(self, data: Data) -> tuple[BlobRef, Manifest]:
        return await manifest_of(data)

    def _digest(self, ref: BlobRef, index: int, stored: bytes) -> bytes:
        """Return the hash of a chunk that was read from disk."""
        return blake3(stored).digest()

    async def put(
        self, data: Data | Blob, *, owner: str | None = None, sync: bool = False, volatile: bool = False
    ) -> BlobRef:
        """Store ``data`` (at least one byte) and return its address. If ``owner`` is given, pin the blob for it.

        With ``sync``, the bytes survive power loss once this returns. A ``volatile`` blob is not needed after
        a restart, so it is written to disk only if it does not fit in memory. Raises StoreFull.
        """
        if isinstance(data, Blob):
            blob = data
        else:
            data_ref, manifest = await self._manifest_of(data)
            blob = Blob(data, manifest, data_ref)
        ref = blob.ref
        await trio.lowlevel.checkpoint()
        await self._delete_if_torn(ref)
        # A large model can keep the disk busy for seconds, so in-memory puts do not wait for the write lock.
        if not (volatile and not sync and self._hold_in_memory(blob)):
            async with self._writing:
                await self._store(blob, sync=sync, volatile=volatile)
        entry = self._entries[ref] = self._entries.pop(ref)
        entry.manifest = blob.manifest
        entry.unreadable = False
        entry.synced |= sync
        if owner is not None:
            self.pin(ref, owner)
        if not callable(blob.source):
            self._memory.cache_copy(ref, blob.source)
        return ref

    async def _delete_if_torn(self, ref: BlobRef) -> None:
        """Verify the file of an earlier incarnation. After a power cut, it may have the right size but wrong bytes."""
        if ref in self._entries and self._entries[ref].manifest is None:
            with contextlib.suppress(BlobMissing):
                await self.manifest(ref)

    def _hold_in_memory(self, blob: Blob) -> bool:
        """Hold a new blob in memory only, if it fits without eviction. Return whether it did."""
        ref = blob.ref
        fits = self._putting is None and self._bytes_held + ref.size <= self._quota_bytes
        if stored := fits and ref not in self._entries and self._memory.hold_volatile(ref, blob.source):
            self._add_entry(ref)
        return stored

    async def _store(self, blob: Blob, *, sync: bool, volatile: bool) -> None:
        ref = blob.ref
        if (entry := self._entries.get(ref)) is not None:
            must_persist = not volatile and self._memory.is_volatile(ref)
            if (sync and not entry.synced) or must_persist or entry.unreadable:
                await self._write_existing(ref, blob.data, sync=sync)
            return
        self._putting = ref
        try:
            await self._free_quota(ref.size)
            if not (volatile and not sync and self._memory.hold_volatile(ref, blob.source)):
                await self._write(path_of(ref), blob.data, sync=sync)
        finally:
            self._putting = None
        self._add_entry(ref)

    def _add_entry(self, ref: BlobRef) -> None:
        self._entries[ref] = _Entry()
        self._bytes_held += ref.size

    def is_synced(self, ref: BlobRef) -> bool:
        return ref in self._entries and self._entries[ref].synced

    async def sync(self, *refs: BlobRef) -> None:
        """Sync stored blobs to disk, concurrently as each sync is slow. Raises BlobMissing, StoreFull or OSError."""
        unsynced = [ref for ref in refs if not self.is_synced(ref)]
        contents = {ref: self._memory.get(ref) or await self.view(ref) for ref in unsynced}
        failures: list[GossamerError | OSError] = []

        async def write(ref: BlobRef, data: Data) -> None:
            try:
                await self._write_existing(ref, data, sync=True)
            except (GossamerError, OSError) as error:
                failures.append(error)

        async with self._writing, trio.open_nursery() as nursery:
            for ref, data in contents.items():
                nursery.start_soon(write, ref, data)
        if failures:
            raise failures[0]

    async def _write_existing(self, ref: BlobRef, data: Data, *, sync: bool) -> None:
        entry = self._entry(ref)
        entry.owners.add(_WRITING)  # If the disk is full, the write must not evict this same blob.
        try:
            await self._write(path_of(ref), data, sync=sync)
        finally:
            entry.owners.discard(_WRITING)
        entry.synced |= sync
        if self._memory.release_volatile(ref):
            self._memory.cache_copy(ref, data)

    async def get(self, ref: BlobRef) -> bytes:
        """Return the verified bytes of a blob. Raises BlobMissing."""
        return bytes(await self.view(ref))

    async def view(self, ref: BlobRef) -> Data:
        """Like ``get``, but without a copy: a large file is memory-mapped. The caller must not modify the result."""
        if (data := self._memory.get(ref)) is not None:
            await trio.lowlevel.checkpoint_if_cancelled()
            return data
        if ref in self._file_backed:
            return await self._file_backed.read(ref)
        entry = self._entry(ref)
        if ref.size < MAPPED_FILE_BYTES_MIN:
            data = await self._read(ref, entry, 0, ref.size)
        else:
            data = await self._checked(ref, entry, self._disk.view(path_of(ref)))
        actual_ref, manifest = await self._manifest_of(data)
        if actual_ref != ref:
            raise await self._damaged_on_disk(ref, entry)
        if self._entries.get(ref) is entry:
            entry.manifest = manifest
            entry.unreadable = False
            self._memory.cache_copy(ref, data)
        return data

    async def chunk(self, ref: BlobRef, index: int) -> Data:
        """Return one verified chunk. A returned view keeps the whole blob in memory. Raises BlobMissing."""
        size = chunk_size(ref, index)
        if size <= 0:
            raise BlobMissing(f"there is no chunk {index} in a blob of {ref.size} bytes")
        if ref in self._file_backed:
            return await self._file_backed.chunk(ref, index)
        start = index * CHUNK_BYTES
        self._entry(ref).requested_s = trio.current_time()
        if (data := self._memory.get(ref)) is not None:
            await trio.lowlevel.checkpoint_if_cancelled()
            return memoryview(data)[start : start + size]
        if size == ref.size:
            return await self.get(ref)
        entry, manifest = self._entry(ref), await self.manifest(ref)
        chunk = await self._read(ref, entry, start, size)
        if self._digest(ref, index, chunk) != manifest.chunks[index]:
            raise await self._damaged_on_disk(ref, entry)
        return chunk

    async def manifest(self, ref: BlobRef) -> Manifest:
        if ref in self._file_backed:
            await trio.lowlevel.checkpoint_if_cancelled()
            return self._file_backed.manifest(ref)
        entry = self._entry(ref)
        if entry.manifest is None:
            async with entry.manifest_lock:  # Concurrent readers hash a blob from disk only once.
                if entry.manifest is None:
                    entry.manifest = await self._manifest_on_disk(ref, entry)
        return entry.manifest

    async def _manifest_on_disk(self, ref: BlobRef, entry: _Entry) -> Manifest:
        hashes = [
            self._digest(ref, index, await self._read(ref, entry, index * CHUNK_BYTES, CHUNK_BYTES))
            for index in range(chunk_count(ref))
        ]
        manifest = Manifest(size=ref.size, chunks=hashes)
        if ref_of(manifest) != ref:
            raise await self._damaged_on_disk(ref, entry)
        return manifest

    def _entry(self, ref: BlobRef) -> _Entry:
        if ref not in self._entries:
            raise BlobMissing(f"blob {ref.root.hex()[:12]} is not stored here")
        return self._entries[ref]

    async def _read(self, ref: BlobRef, entry: _Entry, start: int, size: int) -> bytes:
        return await self._checked(ref, entry, self._disk.read_part(path_of(ref), start, size))

    async def _checked[T](self, ref: BlobRef, entry: _Entry, read: Awaitable[T]) -> T:
        """Return the result of a ``read`` of the blob's file. Raises BlobMissing if that fails."""
        try:
            return await read
        except FileNotFoundError as error:
            await self._discard(ref, entry, "its file is gone")
            raise BlobMissing(f"the file of blob {ref.root.hex()[:12]} is gone") from error
        except OSError as error:
            # The file may be intact: without free file descriptors, for example, every read fails.
            if not entry.unreadable:
                entry.unreadable = True
                log.warning("blob could not be read", blob=ref.root.hex(), error=error.strerror)
            raise BlobMissing(f"blob {ref.root.hex()[:12]} could not be read: {error.strerror}") from error

    async def _damaged_on_disk(self, ref: BlobRef, entry: _Entry) -> BlobMissing:
        await self._discard(ref, entry, "its content does not match its hash")
        return BlobMissing(f"blob {ref.root.hex()[:12]} was damaged on disk")

    def pin(self, ref: BlobRef, owner: str) -> None:
        """Protect a blob from eviction until ``owner`` unpins it. Does nothing if the blob is not stored.

        Pins are not persisted. After a restart, owners must pin their blobs again before anything new is put.
        """
        if ref in self._entries:
            self._entries[ref].owners.add(owner)

    def unpin(self, owner: str) -> list[BlobRef]:
        """Remove all pins of ``owner``, and return those blobs. They stay until their space is needed."""
        pinned = [ref for ref, entry in self._entries.items() if owner in entry.owners]
        for ref in pinned:
            self._entries[ref].owners.remove(owner)
        return pinned

    def in_demand(self, *owners: str, within_s: float = IN_DEMAND_S) -> bool:
        """Return whether a peer has recently requested a chunk of a blob that one of ``owners`` has pinned."""
        since_s = trio.current_time() - within_s
        requested = [entry for entry in self._entries.values() if entry.requested_s > since_s]
        return any(not entry.owners.isdisjoint(owners) for entry in requested)

    def is_being_read(self, ref: BlobRef) -> bool:
        """Return whether a peer has recently requested a chunk of this blob."""
        entry = self._entries.get(ref)
        return entry is not None and entry.requested_s > trio.current_time() - IN_DEMAND_S

    def has_spare_capacity(self) -> bool:
        return 2 * self._bytes_held <= self._quota_bytes or 2 * self._bytes_pinned() <= self._quota_bytes

    def _bytes_pinned(self) -> int:
        return sum(ref.size for ref, entry in self._entries.items() if entry.owners)

    async def release(self, owner: str) -> None:
        """Remove all pins of ``owner``, and delete those of its blobs that have no other pin."""
        released = [ref for ref in self.unpin(owner) if not self._entries[ref].owners]
        async with self._writing:
            unpinned = [ref for ref in released if ref in self._entries and not self._entries[ref].owners]
            await self._drop(*unpinned)

    async def _free_quota(self, size: int) -> None:
        while self._bytes_held + size > self._quota_bytes:
            if not await self._evict_oldest():
                raise StoreFull(
                    f"no space for a blob of {size} bytes: all {self._bytes_held} stored bytes are in use",
                    why=f"the quota is {self._quota_bytes} bytes",
                    fix="raise disk_bytes_max in config.toml",
                )

    async def _write(self, path: str, data: Data, *, sync: bool) -> None:
        while True:
            try:
                return await self._disk.write_atomic(path, data, sync=sync)
            except OSError as error:
                if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                    raise
                if not await self._evict_oldest():
                    raise StoreFull(
                        f"the disk is full: a blob of {len(data)} bytes was not stored",
                        why="the node cannot serve or merge data that it cannot store",
                        fix="free disk space; the node resumes automatically",
                    ) from error

    async def evict(self) -> bool:
        """Delete the oldest unpinned blob to free space. Return whether there was one."""
        async with self._writing:
            return await self._evict_oldest()

    async def _evict_oldest(self) -> bool:
        oldest = next((ref for ref, entry in self._entries.items() if not entry.owners), None)
        if oldest is not None:
            self._evicted += 1
            await self._drop(oldest)
        return oldest is not None

    async def _discard(self, ref: BlobRef, entry: _Entry, why: str) -> None:
        async with self._writing:
            # During the read, another reader may have discarded the entry and a writer may have replaced it.
            if self._entries.get(ref) is entry:
                self._damaged += 1
                log.warning("damaged blob deleted", blob=ref.root.hex(), bytes=ref.size, why=why)
                await self._drop(ref)

    async def _drop(self, *refs: BlobRef) -> None:
        on_disk = []
        for ref in refs:
            if self._entries.pop(ref, None) is not None:
                self._bytes_held -= ref.size
            if not self._memory.drop(ref):
                on_disk.append(path_of(ref))
        if on_disk:
            await self._disk.delete(*on_disk)

    def owners(self) -> set[str]:
        return {owner for entry in self._entries.values() for owner in entry.owners}

    def peek(self, ref: BlobRef) -> Data | None:
        return self._memory.peek(ref)

    def statistics(self) -> StoreStatistics:
        return StoreStatistics(
            blobs=len(self._entries),
            bytes_held=self._bytes_held,
            quota_bytes=self._quota_bytes,
            bytes_on_disk=self._bytes_held - self._memory.volatile_bytes,
            bytes_pinned=self._bytes_pinned(),
            bytes_in_memory=self._memory.bytes_held,
            damaged=self._damaged,
            evicted=self._evicted,
        )
