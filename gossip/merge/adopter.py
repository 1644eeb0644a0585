"""Adoption of committed merges: download their results and pass them to the host as the new global weights."""

from __future__ import annotations

import trio

from gossamer.common.errors import GossamerError
from gossamer.gossip.membership.swarm import Swarm
from gossamer.gossip.merge.all_reduce import AllReduce
from gossamer.gossip.merge.chain import MergeChain
from gossamer.gossip.merge.host import MergeHost
from gossamer.gossip.merge.member import MergeMember
from gossamer.gossip.merge.messages import CommittedRecord
from gossamer.gossip.merge.proposer_rotation import ProposerRotation
from gossamer.gossip.messages import BlobRef
from gossamer.gossip.notifier import ChangeNotifier
from gossamer.p2p.transport import PeerId

ADOPT_RETRY_S = 2.0
BYTES_PER_S_MIN = 1 << 16
"""The slowest download rate that the timeout allows for."""
UPDATES_RETAINED = 8
"""Number of merges whose updates members retain. A node at most this far behind need not download the full state."""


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
        uses_updates: bool,
        changed: ChangeNotifier,
    ) -> None:
        self._swarm = swarm
        self._host = host
        self._chain = chain
        self._all_reduce = all_reduce
        self._member = member
        self._rotation = rotation
        self._uses_updates = uses_updates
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
        while True:
            committed, digest = self._next_to_adopt()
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

    def _next_to_adopt(self) -> tuple[CommittedRecord | None, bytes]:
        """Return the record after the adopted one if retained updates lead from there to the head, else the head.

        Merges continue while a newcomer downloads the full state. Without replaying updates it would download
        one full state after another.
        """
        digest = self._chain.head
        if self._uses_updates and not self._skip_to_head and self._host.holds_global_weights(self.adopted):
            for _ in range(UPDATES_RETAINED):
                if (candidate := self._chain.get(digest)) is None:
                    break
                if candidate.record.parent == self.adopted:
                    return candidate, digest
                digest = candidate.record.parent
        return self._chain.head_record, self._chain.head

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
        await self._host.adopt(committed, digest, contributed, due_s=self._rotation.began_s)
        self.adopted, self.height = digest, record.height
        self._member.adopted(digest)
        self._rotation.adopted()
        self.problem = ""
        self._changed.notify()
