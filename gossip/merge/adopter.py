"""Adoption of committed merges: download their results and pass them to the host as the new global weights."""

from __future__ import annotations

import trio

from gossamer.common.errors import GossamerError
from gossamer.gossip.membership.swarm import Swarm
from gossamer.gossip.merge.all_reduce import AllReduce
from gossamer.gossip.merge.blob_sizes import MergeShape
from gossamer.gossip.merge.chain import MergeChain
from gossamer.gossip.merge.host import MergeHost
from gossamer.gossip.merge.member import MergeMember
from gossamer.gossip.merge.messages import CommittedRecord
from gossamer.gossip.merge.proposer_rotation import ProposerRotation
from gossamer.gossip.merge.record import restored_height
from gossamer.gossip.messages import BlobRef
from gossamer.gossip.notifier import ChangeNotifier
from gossamer.p2p.transport import PeerId

ADOPT_RETRY_S = 2.0
BYTES_PER_S_MIN = 1 << 16
"""The slowest download rate that the timeout allows for."""
UPDATES_RETAINED = 8
"""Number of merges whose updates members retain. A node at most this far behind need not download the full state."""
UPDATES_RETAINED_MAX, UPDATES_RETAINED_BYTES = 64, 64 << 20
"""If merges are frequent, members retain more updates, within both of these limits."""
PREFETCHED_AT_ONCE = 2


def updates_retained(shape: MergeShape) -> int:
    """Return the number of merges whose updates members retain."""
    fitting = UPDATES_RETAINED_BYTES // sum(shape.updates) if shape.is_frequent else 0
    return max(UPDATES_RETAINED, min(fitting, UPDATES_RETAINED_MAX))


class Adopter:
    """Keeps the host's global weights in step with the head of the chain."""

    def __init__(
        self,
        swarm: Swarm,
        *,
        host: MergeHost,
        chain: MergeChain,
        all_reduce: AllReduce,
        member: MergeMember,
        rotation: ProposerRotation,
        shape: MergeShape,
        changed: ChangeNotifier,
    ) -> None:
        self._swarm = swarm
        self._host = host
        self._chain = chain
        self._all_reduce = all_reduce
        self._member = member
        self._rotation = rotation
        self._uses_updates = bool(shape.updates)
        self._replayed_max = updates_retained(shape)
        self._changed = changed
        self.adopted = chain.head
        """Hash of the record that the host adopted last."""
        self.height = 0
        self.downloading: list[BlobRef] = []
        self.problem = ""
        """User-facing reason why the head cannot be adopted."""
        self._skip_to_head = False
        """True after a failed adoption: skip the intermediate updates and adopt the head directly."""

    @property
    def is_behind(self) -> bool:
        """True if the node cannot validate the next merge because it has not adopted the last one."""
        has_merged = self._chain.head_record is not None
        return has_merged and self._uses_updates and not self._host.holds_global_weights(self._chain.head)

    def resume(self) -> None:
        """Mark the head loaded from disk as adopted, since an earlier incarnation adopted it."""
        self.adopted, self.height = self._chain.head, self._chain.current_round.height - 1

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            if self._replayed_max > UPDATES_RETAINED:
                nursery.start_soon(self._prefetch_updates)
            await self._adopt_all()

    async def _adopt_all(self) -> None:
        while True:
            digest = next(iter(self._replay_path()), self._chain.head)
            committed = self._chain.get(digest)
            if committed is None or self.adopted == digest:
                await self._changed.wait()
                continue
            try:
                await self._adopt(committed, digest)
                self._skip_to_head = False
            except (GossamerError, OSError) as error:
                self._skip_to_head = True
                self.problem = f"merge {committed.record.height} is committed but cannot be applied: {error}"
                with trio.move_on_after(ADOPT_RETRY_S):
                    await self._changed.wait()

    def _replay_path(self) -> list[bytes]:
        """Return the records from the adopted one (exclusive) to the head, or none if retained updates do not suffice.

        Merges continue while a newcomer downloads the full state. Without replaying updates it would download
        one full state after another.
        """
        path = [self._chain.head]
        if self._uses_updates and not self._skip_to_head and self._host.holds_global_weights(self.adopted):
            while len(path) <= self._replayed_max and path[-1] != self.adopted:
                if (committed := self._chain.get(path[-1])) is None:
                    break
                path.append(committed.record.parent)
        return path[-2::-1] if path[-1] == self.adopted else []

    async def _prefetch_updates(self) -> None:
        """Fetch the updates of later merges while an earlier one is adopted, which may have to wait for a long step."""
        tried: set[bytes] = set()
        while True:
            later = self._replay_path()[1:]
            tried.intersection_update(later)
            if not (batch := [digest for digest in later if digest not in tried][:PREFETCHED_AT_ONCE]):
                await self._changed.wait()
                continue
            tried.update(batch)
            async with trio.open_nursery() as nursery:
                for committed in filter(None, map(self._chain.get, batch)):
                    nursery.start_soon(self._prefetch, committed)

    async def _prefetch(self, committed: CommittedRecord) -> None:
        holders = [PeerId(acknowledgement.peer) for acknowledgement in committed.acknowledgements]
        await self._all_reduce.prefetch_updates(committed.record, holders, self._swarm.limits.chunk_timeout_s)

    async def _adopt(self, committed: CommittedRecord, digest: bytes) -> None:
        record = committed.record
        holders = [PeerId(acknowledgement.peer) for acknowledgement in committed.acknowledgements]
        # The timeout is generous: no peer waits for this download, which may be a whole model over a slow
        # link, and the fetcher detects stalled holders by itself.
        self.downloading = self._all_reduce.blobs_to_fetch(record)
        timeout_s = self._swarm.limits.merge_transfer_timeout_s
        timeout_s += sum(ref.size for ref in self.downloading) / BYTES_PER_S_MIN
        try:
            await self._all_reduce.obtain(record, [*holders, *self._swarm.alive()], timeout_s)
        finally:
            self.downloading = []
        contributed = any(own in record.contributors for own in self._member.contributions(record.parent))
        contributed &= not restored_height(record)
        await self._host.adopt(committed, digest, contributed, due_s=self._rotation.began_s)
        self.adopted, self.height = digest, record.height
        self._member.adopted(digest)
        self._rotation.adopted()
        self.problem = ""
        self._changed.notify()
