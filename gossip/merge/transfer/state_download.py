"""Downloads the swarm's state one partition at a time, while merges continue.

A whole state takes as long as many merges, and holders keep only the newest. So each partition is fetched from the
merge that is the head at that moment, and is then advanced by the update of every later merge. A failure costs only
the partitions in transit. The chain and the store show which ones are done, so a restart needs no other record.
"""

import contextlib
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from itertools import pairwise

import trio

from gossamer.common.errors import GossamerError
from gossamer.gossip.membership.swarm import Swarm
from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.gossip.merge.host import PartitionStore
from gossamer.gossip.merge.messages import CommittedRecord, MergeRecord
from gossamer.gossip.merge.rules.blob_sizes import MergeShape
from gossamer.gossip.merge.rules.record import update_of
from gossamer.gossip.merge.timeouts import download_timeout_s
from gossamer.gossip.merge.transfer.seeding import Seeding
from gossamer.gossip.merge.transfer.sources import BlobSources
from gossamer.gossip.merge.transfer.stragglers import run_transfers
from gossamer.gossip.messages import BlobRef

HOLDERS_PER_BLOB = 3
"""One more blob is in transit for this many holders. A fetch uses only a few, and ends at the pace of the slowest."""
LARGE_BLOBS_MAX = 4
"""A holder keeps each partition in transit for its reader, and a crash loses it."""
BYTES_PER_HOLDER = 1 << 20
"""Smaller blobs are fetched together, because round trips would otherwise leave the links idle."""


class StateDownload:
    """``updates_retained`` is the number of shards whose updates other members may still have."""

    def __init__(
        self,
        swarm: Swarm,
        *,
        chain: MergeChain,
        shape: MergeShape,
        store: PartitionStore,
        sources: BlobSources,
        seeding: Seeding,
        updates_retained: int,
    ) -> None:
        self._swarm = swarm
        self._chain = chain
        self._shape = shape
        self._store = store
        self._sources = sources
        self._seeding = seeding
        self._updates_retained = updates_retained
        self._advancing = [trio.Lock() for _ in range(shape.partitions)]
        self._unfinished: dict[int, BlobRef] = {}
        """The results that are in transit or were interrupted, by partition."""
        self.has_fetched = False
        """True once a whole partition has arrived."""

    async def run(self) -> CommittedRecord:
        """Store all results of a recent head, and return it. After GossamerError, the next call resumes."""
        while True:
            target = self._head
            missing = await self._advance_all(target.record)
            if not missing:
                return target
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._follow_merges, target)
                error = await self._for_each(missing, self._obtain, max(self._shape.states))
                nursery.cancel_scope.cancel()
            if error is not None:
                raise error

    def reset(self) -> None:
        self._unfinished.clear()
        self.has_fetched = False

    def blobs(self) -> list[BlobRef]:
        """Return, for each partition, the result that is in transit, stored or still to be fetched."""
        head = self._head.record
        return [
            self._unfinished.get(partition) or (self._route(head, partition) or [head])[0].results[partition]
            for partition in range(self._shape.partitions)
        ]

    @property
    def _head(self) -> CommittedRecord:
        assert self._chain.head_record is not None
        return self._chain.head_record

    # --- advancing stored partitions --------------------------------------------------------------------------

    async def _follow_merges(self, reached: CommittedRecord) -> None:
        """Keep the stored partitions at the head, where other newcomers can fetch them too."""
        while True:
            while self._head is reached:
                await self._chain.extended.wait()
            reached = self._head
            await self._advance_all(reached.record)

    async def _advance_all(self, target: MergeRecord) -> list[int]:
        """Bring the stored partitions to ``target``, and return those that are not there."""
        order = self._order()
        await self._for_each(order, lambda each: self._advance(target, each), max(self._shape.updates))
        return [each for each in order if not self._store.holds(target.results[each])]

    async def _advance(self, target: MergeRecord, partition: int) -> None:
        """Apply the updates that lead from a stored result to ``target``, if any. Raises GossamerError."""
        async with self._advancing[partition]:
            for before, record in pairwise(self._route(target, partition)):
                if (update := update_of(record, partition)) is not None:
                    await self._seeding.fetch(record, partition, update)
                    await self._fetch(update)
                    await self._store.advance(partition, before, update, record.results[partition])
                    self._unfinished.pop(partition, None)

    def _route(self, target: MergeRecord, partition: int) -> list[MergeRecord]:
        """Return the records from the newest stored result to ``target``, or none if updates do not connect them."""
        route = [target]
        shards = 0
        while not self._store.holds(route[-1].results[partition]):
            parent = self._chain.get(route[-1].parent)
            if parent is None or not (route[-1].updates or route[-1].results == parent.record.results):
                return []
            update = update_of(route[-1], partition)
            shards += self._shape.shards_in(route[-1].moved)
            if update is not None and shards > self._updates_retained and not self._store.holds(update):
                return []
            route.append(parent.record)
        return route[::-1]

    # --- fetching ---------------------------------------------------------------------------------------------

    async def _obtain(self, partition: int) -> None:
        """Store a recent result of one partition in the cheapest way that works. Raises GossamerError."""
        if self._route(self._head.record, partition):
            with contextlib.suppress(GossamerError):
                await self._advance(self._head.record, partition)
                return
        interrupted = self._unfinished.get(partition)
        if interrupted is not None and interrupted != self._head.record.results[partition]:
            with contextlib.suppress(GossamerError):
                await self._fetch_result(partition, interrupted)
                return
        await self._fetch_result(partition, self._head.record.results[partition])

    async def _fetch_result(self, partition: int, result: BlobRef) -> None:
        self._unfinished[partition] = result
        await self._fetch(result)
        self._unfinished.pop(partition, None)
        self.has_fetched = True
        async with self._advancing[partition]:
            await self._store.keep(partition, result)
        with contextlib.suppress(GossamerError):  # ``run`` tries again.
            await self._advance(self._head.record, partition)

    async def _fetch(self, ref: BlobRef) -> None:
        holders = self._sources.holders_of(self._head, self._chain.head)
        timeout_s = download_timeout_s(self._swarm.limits, ref.size)
        await self._sources.fetch(ref, holders, timeout_s, volatile=False)

    def _order(self) -> list[int]:
        """Members that catch up together begin at different partitions, so that they can pass them on."""
        contributors = {each.peer for each in self._head.record.contributors} - {self._swarm.local}
        readers = [peer for peer in self._swarm.alive() if peer not in contributors]
        count = self._shape.partitions
        first = readers.index(self._swarm.local) * count // len(readers)
        return [*range(first, count), *range(first)]

    async def _for_each(
        self, partitions: Sequence[int], transfer: Callable[[int], Awaitable[None]], size: int
    ) -> GossamerError | None:
        """Run transfers of about ``size`` bytes, a few at a time. Start none after an error, and return that."""
        holders = len(self._head.record.contributors or self._head.record.roster)
        at_once = max(
            min(1 + holders // HOLDERS_PER_BLOB, LARGE_BLOBS_MAX), holders * BYTES_PER_HOLDER // size
        )
        waiting = deque(partitions)

        async def work(_: int) -> None:
            try:
                while waiting:
                    await transfer(waiting.popleft())
            finally:
                waiting.clear()

        errors = await run_transfers(range(min(at_once, len(waiting))), work)
        return next(iter(errors.values()), None)
