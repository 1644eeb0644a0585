"""What a later life of this node can work its last merge out from: results that are on disk, and the updates since.

Results are as large as the model twice over. Where that is much, one merge of a few is written in full: merges of a
large model may be seconds apart, and a disk lasts for so many bytes. What is not pinned elsewhere stays for as long as
it is needed here.
"""

from __future__ import annotations

from collections.abc import Sequence

from gossamer.gossip.blobs.store import ShardStore
from gossamer.gossip.merge.messages import MergeRecord
from gossamer.gossip.messages import ShardRef

LARGE_BYTES = 64 << 20
"""Results of one merge: smaller ones are all written."""
WRITTEN_EVERY = 6
"""Large merges of which one is written: whoever begins anew works out fewer than that."""


class Lasting:
    """The merges of one node as a power cut would leave them. ``results_bytes``: of each."""

    def __init__(self, store: ShardStore, results_bytes: int) -> None:
        self._store = store
        self.every = WRITTEN_EVERY if results_bytes >= LARGE_BYTES else 1
        """Merges of which one is written in full."""
        self._newest = b""
        """The record whose results can be worked out."""
        self._since = 0
        """Merges since the one that was written in full."""
        self._kept: Sequence[ShardRef] = ()
        self._serial = 0

    def reaches(self, record_hash: bytes) -> bool:
        """Whether the results of that record can be worked out from what is on disk."""
        return record_hash == self._newest

    async def write(self, record: MergeRecord, record_hash: bytes) -> None:
        """Have the results of ``record``, which are in the store, outlast a power cut.

        Raises ShardMissing, StoreFull or OSError."""
        follows = self.reaches(record.parent) and len(record.updates) == len(record.results)
        if follows and self._since + 1 < self.every and all(map(self._store.holds, record.updates)):
            await self._store.sync(*record.updates)
            self._since += 1
            await self._keep([*self._kept, *record.updates])
        else:
            await self._store.sync(*record.results)
            self._since = 0
            await self._keep(record.results)
        self._newest = record_hash

    async def _keep(self, refs: Sequence[ShardRef]) -> None:
        if self.every == 1:
            return  # The newest results are pinned anyway.
        before, self._serial = f"lasting/{self._serial}", self._serial + 1
        for ref in refs:
            self._store.pin(ref, f"lasting/{self._serial}")
        self._kept = refs
        await self._store.release(before)
