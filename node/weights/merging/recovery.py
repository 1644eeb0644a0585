"""Crash-recovery state: the newest full result on disk, plus the updates of later merges.

A result is twice the size of the model. For large models and frequent merges, only some results are written in
full, because disks are slow and wear out. The blobs stay pinned for as long as recovery needs them.
"""

from collections.abc import Sequence

from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.merge.messages import MergeRecord
from gossamer.gossip.merge.rules.blob_sizes import MergeShape
from gossamer.gossip.messages import BlobRef
from gossamer.node.estimates.write_sizes import written_every


class RecoveryState:
    """Keeps the last merge recoverable after a power loss."""

    def __init__(self, store: BlobStore, shape: MergeShape) -> None:
        self._store = store
        self._shape = shape
        self.every = written_every(shape)
        self._newest = b""
        """Hash of the newest recoverable record."""
        self._since = 0
        """The shards that were merged since the last full write."""
        self._pinned: Sequence[BlobRef] = ()
        self._serial = 0

    def can_recover(self, record_hash: bytes) -> bool:
        return record_hash == self._newest

    async def write(self, record: MergeRecord, record_hash: bytes) -> None:
        """Make the stored results of ``record`` recoverable. Raises BlobMissing, StoreFull or OSError."""
        if self.can_recover(record_hash):
            return
        since = self._since + self._shape.shards_in(record.moved)
        if self._follows(record) and since < self.every:
            await self._store.sync(*record.updates)
            self._since = since
            await self._pin([*self._pinned, *record.updates])
        else:
            await self._store.sync(*record.results)
            self._since = 0
            await self._pin(record.results)
        self._newest = record_hash

    def needed_for(self, record: MergeRecord, record_hash: bytes) -> Sequence[BlobRef]:
        """Return the blobs from which the results of the last adopted merge can be computed again."""
        if self._pinned and self.can_recover(record_hash):
            return self._pinned
        return [*self._pinned, *record.updates] if self._pinned and self._follows(record) else record.results

    def _follows(self, record: MergeRecord) -> bool:
        has_updates = self._has_usual_updates(record) and all(map(self._store.holds, record.updates))
        return has_updates and self.can_recover(record.parent)

    def _has_usual_updates(self, record: MergeRecord) -> bool:
        sizes = [ref.size for ref in record.updates]
        return bool(sizes) and sum(sizes) <= sum(self._shape.updates[partition] for partition in record.moved)

    async def _pin(self, refs: Sequence[BlobRef]) -> None:
        if self.every == 1:
            return  # The newest results are pinned anyway.
        before = f"lasting/{self._serial}"
        self._serial += 1
        for ref in refs:
            self._store.pin(ref, f"lasting/{self._serial}")
        self._pinned = refs
        await self._store.release(before)
