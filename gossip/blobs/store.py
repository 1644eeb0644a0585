"""Shards by content, on disk or while that will do in memory: checked when read, bounded by a quota.

Owns the folder ``shards/``, the definition of a shard's root, what is in memory, pins and eviction. Never talks
to a peer. Relies on ``Disk`` for atomic writes; a torn or rotten file is found by its hash when it is read,
deleted, counted, and reported as missing, so that it is fetched again. One that cannot be read for now stays.

What peers ask for is read chunk by chunk (``chunk``), so that whoever asks costs no more memory than it is sent.
Parts of other files can be served as shards too (``lend``): they are neither copied nor counted, and never deleted.

The root of a shard (two levels of BLAKE3, so that every chunk can be checked on its own): cut the bytes every
``CHUNK_BYTES``, hash each chunk, and hash the canonical CBOR of ``Outline(size, chunks)``.
"""

from __future__ import annotations

import errno
import math
from collections import OrderedDict
from dataclasses import dataclass, field

import structlog
import trio
from blake3 import blake3

from gossamer.common.buffers import Data
from gossamer.common.errors import GossamerError
from gossamer.gossip.blobs.cache import ShardMemory
from gossamer.gossip.blobs.file_backed import LentShards
from gossamer.gossip.blobs.manifests import (
    FOLDER,
    Shard,
    ShardMissing,
    chunk_size,
    outline_of,
    path_of,
    ref_in,
    ref_of,
)
from gossamer.gossip.blobs.messages import CHUNK_BYTES, Outline
from gossamer.gossip.disk import Disk
from gossamer.gossip.messages import ShardRef

CACHE_BYTES = 256 << 20
IN_DEMAND_S = 60.0
"""Since a peer asked for a part of a shard: a chunk may take half as long, and the next is asked for before."""
_WRITING = "being written"
"""Pins a shard that is written although it is held."""

log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class StoreStatistics:
    """A snapshot for status and metrics."""

    shards: int
    bytes_held: int
    """What the quota bounds, in memory alone or not."""
    quota_bytes: int
    bytes_on_disk: int
    bytes_pinned: int
    bytes_in_memory: int
    damaged: int
    """Files that failed their hash since the start."""
    evicted: int


class StoreFull(GossamerError):
    """The shard does not fit: the quota is used up by pinned shards, or the disk is full."""


@dataclass(slots=True)
class _Held:
    outline: Outline | None = None
    """Known once the bytes have been checked in this life."""
    synced: bool = False
    """Whether this life has made them durable."""
    unreadable: bool = False
    """Whether its file could not be read, which may pass; until then it is as if missing, and written anew if put."""
    asked_s: float = -math.inf
    """When a peer asked for a part of it last."""
    owners: set[str] = field(default_factory=set)
    outlining: trio.Lock = field(default_factory=trio.Lock)


class ShardStore:
    """At most ``quota_bytes`` of shards on ``disk``, and ``cache_bytes`` of them in memory too."""

    def __init__(self, disk: Disk, *, quota_bytes: int, cache_bytes: int = CACHE_BYTES) -> None:
        self._disk = disk
        self._quota_bytes = quota_bytes
        self._memory = ShardMemory(cache_bytes)
        self._held: OrderedDict[ShardRef, _Held] = OrderedDict()
        self._lent = LentShards(disk)
        self._bytes_held = 0
        self._damaged = 0
        self._evicted = 0
        self._writing = trio.Lock()
        self._putting: ShardRef | None = None
        """What is on its way to the disk, and not counted yet."""

    def allow_volatile(self, size: int) -> None:
        """Have room in memory for at least ``size`` bytes of volatile shards, which somebody has there anyway."""
        self._memory.volatile_bytes_max = max(self._memory.volatile_bytes_max, size)

    async def load(self) -> None:
        """Find what earlier lives stored. Files are checked when they are read, not now."""
        for path, size in await self._disk.list(FOLDER):
            ref = ref_in(path)
            if ref is None or ref.size != size:
                await self._disk.delete(path)
                continue
            if ref in self._held:
                continue  # Put before this was called, or found by an earlier call.
            self._count(ref)

    def holds(self, ref: ShardRef) -> bool:
        """Whether the shard is believed to be here; its bytes are checked when they are read."""
        return ref in self._lent or (ref in self._held and not self._held[ref].unreadable)

    def lend(self, outline: Outline, path: str, start: int) -> None:
        """Serve the shard of ``outline`` from ``path`` on the disk, where it begins at ``start``.

        It takes no room here and is never evicted. Once its bytes have changed it is missing.
        """
        self._lent.add(outline, path, start)

    def moved(self, path: str, to: str) -> None:
        """A file that shards are served from has another name now."""
        self._lent.moved(path, to)

    async def put(
        self, data: bytes | Shard, *, owner: str | None = None, sync: bool = False, volatile: bool = False
    ) -> ShardRef:
        """Store ``data`` (at least one byte) and return its name; pinned for ``owner`` from the start if one is named.

        ``sync``: the bytes survive power loss once this returns. ``volatile``: a later life of this node has no use for
        them, so they need not be written while there is room in memory. Raises StoreFull.
        """
        if isinstance(data, Shard):
            shard = data
        else:
            named, outline = await outline_of(data)
            shard = Shard(data, outline, named)
        ref = shard.ref
        await trio.lowlevel.checkpoint()
        # A disk may be busy for seconds with a large model: what needs no disk does not wait for it.
        if not (volatile and not sync and self._take(shard)):
            async with self._writing:
                await self._store(shard, sync=sync, volatile=volatile)
        held = self._held[ref]
        held.outline = shard.outline
        held.unreadable = False
        held.synced |= sync
        self._held.move_to_end(ref)
        if owner is not None:
            self.pin(ref, owner)
        if not callable(shard.source):
            self._memory.keep_copy(ref, shard.source)
        return ref

    def _take(self, shard: Shard) -> bool:
        """Hold a new shard in memory alone, if there is room for it as things are."""
        ref = shard.ref
        fits = self._putting is None and self._bytes_held + ref.size <= self._quota_bytes
        if taken := fits and ref not in self._held and self._memory.take(ref, shard.source):
            self._count(ref)
        return taken

    async def _store(self, shard: Shard, *, sync: bool, volatile: bool) -> None:
        ref = shard.ref
        if (held := self._held.get(ref)) is not None:
            has_to_last = not volatile and self._memory.is_only_place_of(ref)
            if (sync and not held.synced) or has_to_last or held.unreadable:
                await self._write_held(ref, shard.data, sync=sync)
            return
        self._putting = ref
        try:
            await self._make_room(ref.size)
            if not (volatile and not sync and self._memory.take(ref, shard.source)):
                await self._write(path_of(ref), shard.data, sync=sync)
        finally:
            self._putting = None
        self._count(ref)

    def _count(self, ref: ShardRef) -> None:
        self._held[ref] = _Held()
        self._bytes_held += ref.size

    async def sync(self, *refs: ShardRef) -> None:
        """Have shards that are held survive power loss: all at once, for each takes the disk its time.

        Raises ShardMissing, StoreFull or OSError."""
        late = [ref for ref in refs if ref not in self._held or not self._held[ref].synced]
        found = {ref: self._memory.get(ref) or await self.get(ref) for ref in late}
        failures: list[GossamerError | OSError] = []

        async def write(ref: ShardRef, data: Data) -> None:
            try:
                await self._write_held(ref, data, sync=True)
            except (GossamerError, OSError) as error:
                failures.append(error)

        async with self._writing, trio.open_nursery() as nursery:
            for ref, data in found.items():
                nursery.start_soon(write, ref, data)
        if failures:
            raise failures[0]

    async def _write_held(self, ref: ShardRef, data: Data, *, sync: bool) -> None:
        held = self._entry(ref)
        held.owners.add(_WRITING)  # What is held already must not make room for itself.
        try:
            await self._write(path_of(ref), data, sync=sync)
        finally:
            held.owners.discard(_WRITING)
        held.synced |= sync
        if self._memory.leave_to_disk(ref):
            self._memory.keep_copy(ref, data)

    async def get(self, ref: ShardRef) -> bytes:
        """The bytes of a shard, checked against its name. Raises ShardMissing."""
        return bytes(await self.view(ref))

    async def view(self, ref: ShardRef) -> Data:
        """The same without a copy, for who changes nothing."""
        if (data := self._memory.get(ref)) is not None:
            await trio.lowlevel.checkpoint_if_cancelled()
            return data
        if ref in self._lent:
            return await self._lent.whole(ref)
        held = self._entry(ref)
        data = await self._read(ref, held, 0, ref.size)
        found, outline = await outline_of(data)
        if found != ref:
            raise await self._damaged_on_disk(ref, held)
        if self._held.get(ref) is held:
            held.outline = outline
            held.unreadable = False
            self._memory.keep_copy(ref, data)
        return data

    async def chunk(self, ref: ShardRef, index: int) -> Data:
        """One checked chunk of a shard. A view keeps the whole shard in memory. Raises ShardMissing."""
        size = chunk_size(ref, index)
        if size <= 0:
            raise ShardMissing(f"there is no chunk {index} in a shard of {ref.size} bytes")
        if ref in self._lent:
            return await self._lent.chunk(ref, index)
        start = index * CHUNK_BYTES
        self._entry(ref).asked_s = trio.current_time()
        if (data := self._memory.get(ref)) is not None:
            await trio.lowlevel.checkpoint_if_cancelled()
            return memoryview(data)[start : start + size]
        if size == ref.size:
            return await self.get(ref)
        held, outline = self._entry(ref), await self.outline(ref)
        chunk = await self._read(ref, held, start, size)
        if blake3(chunk).digest() != outline.chunks[index]:
            raise await self._damaged_on_disk(ref, held)
        return chunk

    async def outline(self, ref: ShardRef) -> Outline:
        """The chunk hashes of a shard held here. Raises ShardMissing."""
        if ref in self._lent:
            await trio.lowlevel.checkpoint_if_cancelled()
            return self._lent.outline(ref)
        held = self._entry(ref)
        if held.outline is None:
            async with held.outlining:  # However many ask, a shard of an earlier life is read once.
                if held.outline is None:
                    held.outline = await self._outline_on_disk(ref, held)
        return held.outline

    async def _outline_on_disk(self, ref: ShardRef, held: _Held) -> Outline:
        hashes = [
            blake3(await self._read(ref, held, start, CHUNK_BYTES)).digest()
            for start in range(0, ref.size, CHUNK_BYTES)
        ]
        outline = Outline(size=ref.size, chunks=hashes)
        if ref_of(outline) != ref:
            raise await self._damaged_on_disk(ref, held)
        return outline

    def _entry(self, ref: ShardRef) -> _Held:
        if ref not in self._held:
            raise ShardMissing(f"shard {ref.root.hex()[:12]} is not held here")
        return self._held[ref]

    async def _read(self, ref: ShardRef, held: _Held, start: int, size: int) -> bytes:
        try:
            return await self._disk.read_part(path_of(ref), start, size)
        except FileNotFoundError as error:
            await self._discard(ref, held, "its file is gone")
            raise ShardMissing(f"the file of shard {ref.root.hex()[:12]} is gone") from error
        except OSError as error:
            # It says nothing about the bytes: with no file descriptor left, every read fails.
            if not held.unreadable:
                held.unreadable = True
                log.warning("shard not read", shard=ref.root.hex(), error=error.strerror)
            raise ShardMissing(f"shard {ref.root.hex()[:12]} could not be read: {error.strerror}") from error

    async def _damaged_on_disk(self, ref: ShardRef, held: _Held) -> ShardMissing:
        await self._discard(ref, held, "its bytes do not match its name")
        return ShardMissing(f"shard {ref.root.hex()[:12]} was damaged on disk")

    # --- pins and eviction ------------------------------------------------------------------------------------

    def pin(self, ref: ShardRef, owner: str) -> None:
        """Keep a shard until ``owner`` lets go; a shard that is not held is ignored.

        Pins live in memory only: after a restart, owners pin again before anything new is put.
        """
        if ref in self._held:
            self._held[ref].owners.add(owner)

    def unpin(self, owner: str) -> None:
        """Drop every pin of ``owner``; the shards stay until room is needed."""
        for held in self._held.values():
            held.owners.discard(owner)

    def in_demand(self, owner: str) -> bool:
        """Whether peers are fetching any shard that ``owner`` has pinned, by all that can be told."""
        since_s = trio.current_time() - IN_DEMAND_S
        return any(owner in held.owners and held.asked_s > since_s for held in self._held.values())

    def is_roomy(self) -> bool:
        """Whether at least half of the quota is free, or can be made so."""
        return 2 * self.statistics().bytes_pinned <= self._quota_bytes

    async def release(self, owner: str) -> None:
        """Drop every pin of ``owner``, and with it the shards that nobody else has pinned: they are of no more use."""
        let_go = [ref for ref, held in self._held.items() if held.owners == {owner}]
        self.unpin(owner)
        async with self._writing:
            await self._drop(*(ref for ref in let_go if ref in self._held and not self._held[ref].owners))

    async def _make_room(self, size: int) -> None:
        while self._bytes_held + size > self._quota_bytes:
            if not await self._evict_oldest():
                raise StoreFull(
                    f"no room for a shard of {size} bytes: all {self._bytes_held} bytes held are in use",
                    why=f"the quota is {self._quota_bytes} bytes",
                    fix="allow the node more disk (disk_bytes_max in config.toml)",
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
                        f"the disk is full: a shard of {len(data)} bytes was not stored",
                        why="shards that cannot be stored cannot be offered or merged",
                        fix="free disk space; the node goes on by itself",
                    ) from error

    async def evict(self) -> bool:
        """Delete the oldest shard that nobody has pinned, to make room for something else; whether there was one."""
        async with self._writing:
            return await self._evict_oldest()

    async def _evict_oldest(self) -> bool:
        oldest = next((ref for ref, held in self._held.items() if not held.owners), None)
        if oldest is not None:
            self._evicted += 1
            await self._drop(oldest)
        return oldest is not None

    async def _discard(self, ref: ShardRef, held: _Held, why: str) -> None:
        async with self._writing:
            # Another reader may have discarded it, and a writer replaced it, while this one was reading.
            if self._held.get(ref) is held:
                self._damaged += 1
                log.warning("damaged shard deleted", shard=ref.root.hex(), bytes=ref.size, why=why)
                await self._drop(ref)

    async def _drop(self, *refs: ShardRef) -> None:
        on_disk = []
        for ref in refs:
            if self._held.pop(ref, None) is not None:
                self._bytes_held -= ref.size
            if not self._memory.drop(ref):
                on_disk.append(path_of(ref))
        if on_disk:
            await self._disk.delete(*on_disk)

    # --- for others ---------------------------------------------------------------------------------------------------

    def owners(self) -> set[str]:
        """For whom shards are pinned."""
        return {owner for held in self._held.values() for owner in held.owners}

    def at_hand(self, ref: ShardRef) -> Data | None:
        """A shard that is in memory. Looking does not count as use."""
        return self._memory.at_hand(ref)

    def statistics(self) -> StoreStatistics:
        """Counts and sizes now."""
        return StoreStatistics(
            shards=len(self._held),
            bytes_held=self._bytes_held,
            quota_bytes=self._quota_bytes,
            bytes_on_disk=self._bytes_held - self._memory.bytes_taken,
            bytes_pinned=sum(ref.size for ref, held in self._held.items() if held.owners),
            bytes_in_memory=self._memory.bytes_held,
            damaged=self._damaged,
            evicted=self._evicted,
        )
