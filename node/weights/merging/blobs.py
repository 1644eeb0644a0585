"""Fetches the blobs of merges, and pins those that other members hand over."""

from collections.abc import Sequence

from gossamer.gossip.blobs.fetcher import BlobFetcher
from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.messages import BlobRef
from gossamer.node.status import WeightsDownload
from gossamer.node.weights.merging.retention import ResultRetention
from gossamer.p2p.transport import PeerId


class MergeBlobs:
    """Implements ``gossip.merge.host.BlobHost``."""

    def __init__(self, store: BlobStore, fetcher: BlobFetcher, results: ResultRetention) -> None:
        self._store = store
        self._fetcher = fetcher
        self._results = results

    async def fetch(
        self, ref: BlobRef, holders: Sequence[PeerId], timeout_s: float, *, volatile: bool
    ) -> None:
        if not self._store.holds(ref):
            blob = await self._fetcher.fetch_blob(ref, holders, timeout_s=timeout_s)
            await self._store.put(blob, volatile=volatile)

    def holds(self, ref: BlobRef) -> bool:
        return self._store.holds(ref)

    def bytes_fetched(self) -> int:
        return self._fetcher.bytes_fetched.total()

    def download_progress(self, refs: Sequence[BlobRef]) -> WeightsDownload | None:
        """Return the download progress of ``refs``, or None if none of them is missing."""
        if all(map(self._store.holds, refs)):
            return None
        received = 0
        sources = set[PeerId]()
        for ref in refs:
            fetched, peers = self._fetcher.progress_of(ref)
            received += ref.size if self._store.holds(ref) else fetched
            sources |= peers
        return WeightsDownload(
            received=received, total=sum(ref.size for ref in refs), holders=sorted(sources)
        )

    def pin_held(self, author: PeerId, ref: BlobRef) -> None:
        self._store.pin(ref, f"held/{author}")

    async def release_held(self, author: PeerId) -> None:
        await self._results.release(f"held/{author}")

    def serves_catch_up(self, interval_s: float) -> bool:
        return self._results.serves_catch_up(interval_s)
