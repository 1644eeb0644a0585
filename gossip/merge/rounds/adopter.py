"""Chooses which committed merge to adopt next, and retries until the head of the chain is adopted."""

from collections.abc import Awaitable, Callable

import trio

from gossamer.common.errors import GossamerError
from gossamer.gossip.merge.context import MergeContext
from gossamer.gossip.merge.host import ResultRefused
from gossamer.gossip.merge.messages import CommittedRecord
from gossamer.gossip.merge.paxos.proposer_rotation import ProposerRotation
from gossamer.gossip.merge.rounds.combiner import Combiner
from gossamer.gossip.merge.rounds.outer_step import OuterStep
from gossamer.gossip.merge.rules.blob_sizes import MergeShape
from gossamer.gossip.merge.rules.record import assistants_of, record_hash
from gossamer.gossip.merge.timeouts import download_timeout_s
from gossamer.gossip.merge.transfer.seeding import Seeding
from gossamer.gossip.merge.transfer.sources import BlobSources
from gossamer.gossip.merge.transfer.state_download import StateDownload
from gossamer.gossip.messages import BlobRef
from gossamer.gossip.notifier import ChangeNotifier
from gossamer.p2p.transport import PeerId

ADOPT_RETRY_S = 2.0
"""A failed adoption waits this long for news, so that a full disk does not keep the node busy."""
UPDATES_RETAINED = 8
"""Rotations whose updates members retain. A node at most this far behind need not download the full state."""
UPDATES_RETAINED_MAX = 64
"""If merges are frequent, members retain more: up to this many rotations, for which the chain keeps the records."""
UPDATES_RETAINED_BYTES = 64 << 20
"""Those updates may take this much space, or that of a state, beyond which a download of the state is cheaper."""
PREFETCHED_AT_ONCE = 2
"""Two merges in transit hide the round trips. More would slow down the one that is being adopted."""


def updates_retained(shape: MergeShape) -> int:
    """Return the number of shards whose updates members retain. A merge on request covers a whole rotation."""
    fitting = max(UPDATES_RETAINED_BYTES, sum(shape.states)) // sum(shape.updates) if shape.is_frequent else 0
    return shape.rotation * max(UPDATES_RETAINED, min(fitting, UPDATES_RETAINED_MAX))


class Adopter:
    """Keeps the host's global weights at the head of the chain. ``failed`` gets a head that is unavailable."""

    def __init__(
        self,
        context: MergeContext,
        *,
        step: OuterStep,
        combiner: Combiner,
        sources: BlobSources,
        seeding: Seeding,
        rotation: ProposerRotation,
        changed: ChangeNotifier,
        failed: Callable[[bytes], Awaitable[None]],
    ) -> None:
        self._swarm = context.swarm
        self._host = context.host
        self._chain = context.chain
        self._all_reduce = context.all_reduce
        self._shape = context.shape
        self._step = step
        self._combiner = combiner
        self._rotation = rotation
        self._uses_updates = bool(context.shape.updates)
        self._replayed_max = updates_retained(context.shape)
        self._changed = changed
        self._failed = failed
        self._sources = sources
        self._weights_bytes = sum(context.shape.weights)
        self._download = StateDownload(
            context.swarm,
            chain=context.chain,
            shape=context.shape,
            store=context.host.downloaded,
            sources=sources,
            seeding=seeding,
            updates_retained=self._replayed_max,
        )
        self._is_download_running = False
        self._fetching: list[BlobRef] = []
        """The blobs of the single merge that is being obtained."""
        self.height = 0
        self._is_newcomer = True
        """True until this node has first come within one merge of the head."""
        self.failure = ""
        """Why the last attempt to adopt the head has failed."""
        self._fetched_at_failure = 0

    @property
    def problem(self) -> str:
        """User-facing reason why the head cannot be adopted. A retry may take an hour, so progress ends it."""
        has_resumed = (
            self._is_download_running and self._host.blobs.bytes_fetched() > self._fetched_at_failure
        )
        return "" if has_resumed else self.failure

    @property
    def downloading(self) -> list[BlobRef]:
        """The blobs that lead to the head, including those that have arrived. Empty while none is being obtained."""
        if self._is_download_running:
            return self._download.blobs()
        if not self._fetching:
            return []
        later = filter(None, map(self._chain.get, self._replay_path()[1:]))
        return [*self._fetching, *(update for each in later for update in each.record.updates)]

    @property
    def is_downloading_state(self) -> bool:
        """True while whole results are downloaded, which takes far longer than a merge."""
        if self._is_download_running:
            return not self._replay_path()
        return sum(ref.size for ref in self._fetching) >= self._weights_bytes

    @property
    def is_behind(self) -> bool:
        """True if the node cannot validate the next merge because it has not adopted the last one."""
        has_merged = self._chain.head_record is not None
        return has_merged and self._uses_updates and not self._host.holds_global_weights(self._chain.head)

    @property
    def is_catching_up(self) -> bool:
        """True while steps would be wasted: this node must fetch the whole state, or has never caught up."""
        head = self._chain.head_record
        if head is None or self._step.adopted in (self._chain.head, head.record.parent):
            return False
        if self.failure and self.height and not self._uses_updates:
            return False  # Such a run never gives up a head, so the wait might not end.
        return self._is_newcomer or not self._replay_path()

    @property
    def lacks_weights(self) -> bool:
        """True if no merge is possible here until other members have sent their weights."""
        return self.is_behind and self.is_catching_up

    def resume(self) -> None:
        """Mark the head loaded from disk as adopted, since an earlier incarnation adopted it."""
        self._step.adopted = self._chain.head
        self.height = self._chain.current_round.height - 1
        self._is_newcomer = not self.height

    def weights_missing(self, resumed: bytes) -> None:
        """Undo ``resume``, because the results of that head are not on disk."""
        if self._step.adopted == resumed and not self._host.holds_global_weights(resumed):
            self._step.adopted = b""
            self.height = 0
            self._changed.notify()

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            if self._replayed_max > UPDATES_RETAINED:
                nursery.start_soon(self._prefetch_updates)
            await self._adopt_all()

    async def _adopt_all(self) -> None:
        while True:
            head = self._chain.head_record
            if head is None or self._step.adopted == self._chain.head:
                self._download.reset()
                await self._changed.wait()
                continue
            try:
                await self._adopt_next(head)
            except (GossamerError, OSError) as error:
                self._note_failure(error)
                if isinstance(error, GossamerError):
                    await self._failed(self._chain.head)
                with trio.move_on_after(ADOPT_RETRY_S):
                    await self._changed.wait()

    async def _adopt_next(self, head: CommittedRecord) -> None:
        """Adopt the next merge if its updates are available, and otherwise the head."""
        if not self._uses_updates:
            return await self._obtain_and_adopt(head)
        if (path := self._replay_path()) and (committed := self._chain.get(path[0])):
            try:
                return await self._obtain_and_adopt(committed)
            except (GossamerError, OSError) as error:
                if committed is head and isinstance(error, ResultRefused | OSError):
                    raise  # A download of the same merge would not help.
        self._is_download_running = True
        try:
            downloaded = await self._download.run()
        finally:
            self._is_download_running = False
        self.failure = ""
        return await self._adopt(downloaded)

    async def _obtain_and_adopt(self, committed: CommittedRecord) -> None:
        await self._combiner.reproduce(committed.record)
        holders = self._sources.holders_of(committed, self._chain.head)
        self._fetching = self._all_reduce.blobs_to_fetch(committed.record)
        timeout_s = download_timeout_s(self._swarm.limits, sum(ref.size for ref in self._fetching))
        try:
            await self._all_reduce.obtain(committed.record, holders, timeout_s)
        finally:
            self._fetching = []
        await self._adopt(committed)

    async def _adopt(self, committed: CommittedRecord) -> None:
        await self._step.adopt(committed, record_hash(committed.record), lambda: self._rotation.began_s)
        self.height = committed.record.height
        if self.height + 1 >= self._chain.current_round.head.height:
            self._is_newcomer = False
        self.failure = ""
        self._download.reset()
        self._rotation.adopted()
        self._changed.notify()

    def _note_failure(self, error: GossamerError | OSError) -> None:
        height = self._chain.current_round.height - 1
        self._fetched_at_failure = self._host.blobs.bytes_fetched()
        self.failure = f"merge {height} is committed but cannot be applied: {error}"
        if self.is_catching_up:
            self.failure += (
                ". This node keeps what it has downloaded, and trains once a member has sent it the rest."
                " List the members: gossamer peers"
            )

    def _replay_path(self) -> list[bytes]:
        """Return the records from the adopted one (exclusive) to the head, or none if updates do not suffice."""
        path = [self._chain.head]
        adopted = self._step.adopted
        if self._uses_updates and not self._download.has_fetched and self._host.holds_global_weights(adopted):
            shards = 0
            while shards < self._replayed_max and path[-1] != adopted:
                if (committed := self._chain.get(path[-1])) is None:
                    break
                shards += self._shape.shards_in(committed.record.moved)
                path.append(committed.record.parent)
        return path[-2::-1] if path[-1] == adopted else []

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
        record = committed.record
        signers = [PeerId(acknowledgement.peer) for acknowledgement in committed.acknowledgements]
        holders = [*signers, *map(PeerId, assistants_of(record))]
        await self._all_reduce.prefetch_updates(record, holders, self._swarm.limits.chunk_timeout_s)
