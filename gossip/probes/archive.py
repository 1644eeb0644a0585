"""Probe batches on disk, in a run's ``records/`` folder.

Batches are archived periodically in segment files, each named by the hash of its contents. Other authors'
batches can be fetched again if they are lost. This node's own cannot: if it forgot a batch that others hold,
it would sign a second one in the same position and fork its log. So ``own.cbor`` holds each own batch from
before it is pushed until a segment does, and an author that cannot read that file starts a new log.

Batches are opaque here, and every write is atomic.
"""

import re
from collections.abc import Sequence
from typing import Annotated, Any

import msgspec
import structlog
import trio
from blake3 import blake3
from msgspec import Meta

from gossamer.common.cbor import decode, encode
from gossamer.common.errors import MalformedMessage
from gossamer.gossip.disk import Disk
from gossamer.gossip.membership.messages import Certificate, ProbeSnapshot
from gossamer.gossip.probes.messages import PackedBatch, Settlement
from gossamer.gossip.stored_file import HASHED_CBOR, StoredFile

FOLDER = "records"
OWN = f"{FOLDER}/own.cbor"
BASE = f"{FOLDER}/base.cbor"
BASE_COPY = f"{FOLDER}/base-again.cbor"
"""A second copy of ``BASE``, because the batches are useless without it."""
SEGMENT = re.compile(r"([0-9]{12,})-([0-9a-f]{64})\.cbor")
SEGMENT_BYTES_MAX = 64 << 20
SEGMENTS_SMALL_MAX = 16
"""Segments smaller than a quarter of SEGMENT_BYTES_MAX are compacted once there are more than this many."""

log = structlog.get_logger()


class _Segment(msgspec.Struct, frozen=True, tag=True, tag_field="t", forbid_unknown_fields=True):
    """Batches, in order within each log."""

    batches: list[PackedBatch]


class _Own(msgspec.Struct, frozen=True, tag=True, tag_field="t", forbid_unknown_fields=True):
    """This node's log and its batches that are in no segment yet. ``hash`` is BLAKE3 over the other fields."""

    hash: bytes
    incarnation: Annotated[int, Meta(ge=0, le=2**63 - 1)]
    written: Annotated[int, Meta(ge=1)]
    """Total number of batches in the log, wherever they are stored."""
    batches: list[PackedBatch]


class ArchiveBase(msgspec.Struct, frozen=True, tag="Base", tag_field="t", forbid_unknown_fields=True):
    """The certified snapshot below which batches are pruned. ``hash`` is BLAKE3 over the other fields."""

    hash: bytes
    snapshot: ProbeSnapshot
    certificate: Certificate
    settlement: Settlement


_OWN_FILE = StoredFile(OWN, _Own, HASHED_CBOR)
_BASE_FILES = [StoredFile(path, ArchiveBase, HASHED_CBOR) for path in (BASE, BASE_COPY)]


class ProbeArchive:
    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._serial = 0
        self._own: list[bytes] = []
        self._writing = trio.Lock()
        self.base: ArchiveBase | None = None
        """The snapshot that the stored batches continue from; None if nothing was pruned."""
        self.incarnation: int | None = None
        """The incarnation of this node's log; None if there is no log to continue."""
        self.written = 0
        """Batches written to that log. A node that holds fewer has lost some that others may have seen."""

    async def load(self) -> list[bytes]:
        """Return every intact batch after ``base``. Compaction may have put some out of order."""
        batches: list[bytes] = []
        for file in reversed(_BASE_FILES):
            self.base = await file.load(self._disk, warning="settlement damaged") or self.base
        for path in await self._segments():
            self._serial = max(self._serial, _parse_path(path)[0])
            batches += await self._read(path)
        try:
            own = await _OWN_FILE.read(self._disk)
        except FileNotFoundError:
            return batches
        except OSError as error:
            log.warning("own probes damaged, starting a new log", error=str(error))
            return batches
        archived = set(batches)
        self.incarnation, self.written = own.incarnation, own.written
        self._own = [batch for batch in own.batches if batch not in archived]
        return batches + self._own

    @property
    def own(self) -> frozenset[bytes]:
        """This node's batches that are in no segment yet."""
        return frozenset(self._own)

    def reset(self) -> None:
        """Forget the base and this node's log, because neither can be continued."""
        self.base, self.incarnation, self.written, self._own = None, None, 0, []

    async def store_own(self, incarnation: int, batch: bytes) -> None:
        """Make one of this node's batches durable. If this raises OSError, the batch must not be pushed.

        The caller must add the batch to the logs before its next await, because the next segment is written from them.
        """
        async with self._writing:
            written = self.written + 1 if incarnation == self.incarnation else 1
            await self._write_own(incarnation, written, [*self._own, batch])

    async def store(self, batches: Sequence[bytes]) -> None:
        """Archive ``batches``, including this node's own. If this raises OSError, nothing stored earlier is lost."""
        async with self._writing:
            if batches:
                await self._write_segment(batches)
            await self._prune_own(frozenset(batches))
            await self._compact()

    async def store_above(
        self,
        snapshot: ProbeSnapshot,
        certificate: Certificate,
        settlement: Settlement,
        batches: Sequence[bytes],
    ) -> None:
        """Replace the archive with a certified snapshot and the ``batches`` that follow it. Raises OSError.

        Own batches that are written while this call waits for the lock are retained too.
        """
        own = self.own  # Each of these is in ``batches`` or covered by the snapshot.
        async with self._writing:
            old = await self._segments()
            base = ArchiveBase(hash=b"", snapshot=snapshot, certificate=certificate, settlement=settlement)
            for file in _BASE_FILES:
                await file.write(self._disk, base)
            self.base = base
            if batches:
                await self._write_segment(batches)
            for path in old:
                await self._disk.delete(path)
            await self._prune_own(own)

    async def damaged(self) -> list[str]:
        """Return the paths of corrupt files, which the next start will ignore."""
        async with self._writing:
            paths = [path for path in await self._segments() if not await self._is_intact(path)]
            if self.incarnation is not None and await self._is_damaged(_OWN_FILE):
                paths.append(OWN)
            if self.base is not None:
                paths += [file.path for file in _BASE_FILES if await self._is_damaged(file)]
        return paths

    async def _is_damaged(self, file: StoredFile[Any]) -> bool:
        try:
            await file.read(self._disk)
        except FileNotFoundError:
            return file.path != BASE_COPY  # Earlier versions wrote no second copy.
        except OSError:
            return True
        return False

    async def _write_own(self, incarnation: int, written: int, batches: list[bytes]) -> None:
        own = _Own(hash=b"", incarnation=incarnation, written=written, batches=batches)
        await _OWN_FILE.write(self._disk, own)
        self.incarnation, self.written, self._own = incarnation, written, batches

    async def _prune_own(self, archived: frozenset[bytes]) -> None:
        """Remove archived batches from ``own.cbor``, which is rewritten for every new batch."""
        own = [batch for batch in self._own if batch not in archived]
        if len(own) < len(self._own) and self.incarnation is not None:
            await self._write_own(self.incarnation, self.written, own)

    async def _write_segment(self, batches: Sequence[bytes]) -> None:
        data = encode(_Segment(batches=list(batches)))
        self._serial += 1
        await self._disk.write_atomic(f"{FOLDER}/{self._serial:012d}-{blake3(data).hexdigest()}.cbor", data)

    async def _compact(self) -> None:
        """Merge small segments into one, so that a long run has few files."""
        sizes = dict(await self._disk.list(FOLDER))
        small = [path for path in await self._segments() if sizes[path] < SEGMENT_BYTES_MAX // 4]
        if len(small) <= SEGMENTS_SMALL_MAX:
            return
        batches: list[bytes] = []
        joined, total = [], 0
        for path in small:
            total += sizes[path]
            if total > SEGMENT_BYTES_MAX:
                break
            if read := await self._read(path):  # An unreadable segment stays, as it may be readable later.
                batches += read
                joined.append(path)
        if len(joined) < 2:
            return
        await self._write_segment(batches)
        for path in joined:
            await self._disk.delete(path)

    async def _is_intact(self, path: str) -> bool:
        try:
            return blake3(await self._disk.read(path)).hexdigest() == _parse_path(path)[1]
        except OSError:
            return False

    async def _read(self, path: str) -> list[bytes]:
        """Return the batches of a segment, or an empty list if it is damaged."""
        try:
            data = await self._disk.read(path)
            if blake3(data).hexdigest() == _parse_path(path)[1]:
                return decode(data, _Segment, bytes_max=len(data)).batches
            problem = "its bytes do not match its name"
        except (OSError, MalformedMessage) as error:
            problem = str(error)
        log.warning("probes damaged, they will be fetched again", path=path, problem=problem)
        return []

    async def _segments(self) -> list[str]:
        """Return the segment paths, oldest first. Other files in the folder are left alone."""
        paths = (path for path, _ in await self._disk.list(FOLDER))
        return sorted(path for path in paths if SEGMENT.fullmatch(path.rsplit("/", 1)[-1]))


def _parse_path(path: str) -> tuple[int, str]:
    name = SEGMENT.fullmatch(path.rsplit("/", 1)[-1])
    assert name is not None
    return int(name[1]), name[2]
