"""Holds the partitions that a member has downloaded, until it has all of them and their merge is on disk.

The newest result of a partition is in memory. The disk has an earlier one and the updates since, from which a
restarted node computes it again.
"""

import itertools
from dataclasses import dataclass

from gossamer.common.errors import GossamerError
from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.merge.host import ResultRefused
from gossamer.gossip.merge.messages import MergeRecord
from gossamer.gossip.messages import BlobRef
from gossamer.node.weights.merging.retention import ResultRetention
from gossamer.node.weights.merging.values import MergeValues

UPDATES_MAX = 16
"""A partition is written again after this many updates, long before the chain forgets their records."""


@dataclass(frozen=True, slots=True)
class _Partition:
    owner: str
    written: BlobRef
    updates: tuple[BlobRef, ...]
    newest: BlobRef


class DownloadedPartitions:
    """Implements ``gossip.merge.host.PartitionStore``."""

    def __init__(self, store: BlobStore, values: MergeValues, results: ResultRetention) -> None:
        self._store = store
        self._values = values
        self._results = results
        self._serials = itertools.count()
        self._partitions: dict[int, _Partition] = {}
        self._is_adopted = False

    def holds(self, ref: BlobRef) -> bool:
        return self._store.holds(ref)

    async def keep(self, partition: int, result: BlobRef) -> None:
        await self._pin(partition, result, (), result)

    async def advance(self, partition: int, before: MergeRecord, update: BlobRef, result: BlobRef) -> None:
        blob = await self._values.next_result(before, partition, update)
        if blob.ref != result:
            raise ResultRefused("equivocation", f"the update of partition {partition} yields another result")
        written = before.results[partition]
        updates: tuple[BlobRef, ...] = (update,)
        if (held := self._partitions.get(partition)) is not None and held.newest == written:
            written = held.written
            updates = (*held.updates, update)
        is_due = len(updates) >= UPDATES_MAX
        try:
            await self._store.put(blob, sync=is_due, volatile=True)
        except OSError as error:
            raise GossamerError(f"partition {partition} could not be stored: {error.strerror}") from error
        await self._pin(partition, written, updates, result)
        if is_due:
            await self.keep(partition, result)

    def adopted(self) -> None:
        self._is_adopted = True

    async def written(self) -> None:
        """Release the partitions if their merge was adopted, now that it is on disk."""
        while self._is_adopted and self._partitions:
            await self._release(self._partitions.popitem()[1])

    async def _pin(
        self, partition: int, written: BlobRef, updates: tuple[BlobRef, ...], newest: BlobRef
    ) -> None:
        owner = f"download/{next(self._serials)}"
        for ref in (written, *updates, newest):
            self._store.pin(ref, owner)
        self._is_adopted = False
        earlier = self._partitions.get(partition)
        self._partitions[partition] = _Partition(owner, written, updates, newest)
        if earlier is not None:
            await self._release(earlier)

    async def _release(self, held: _Partition) -> None:
        await self._results.release_results(held.owner, (held.written, held.newest))
