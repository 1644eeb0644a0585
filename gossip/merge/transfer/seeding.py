"""Spreads an update among many newcomers without a vote, so that a few owners need not upload it to each of them.

One of these contributors, the partition's *seeder*, fetches a partition's update from its owners, and the others fetch
it from the seeder. A seeder needs no trust, because the record names the update's hash. Voters never depend on one, and
a newcomer whose seeder fails turns to the owners.
"""

from __future__ import annotations

import contextlib
import math
from collections import deque
from collections.abc import Awaitable, Callable

import trio

from gossamer.common.errors import CallRefused, GossamerError
from gossamer.common.size_policy import SEEDED_BYTES_MIN
from gossamer.gossip.membership.swarm import Swarm
from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.gossip.merge.messages import AwaitUpdate, MergeRecord, MergeReply
from gossamer.gossip.merge.rules.blob_sizes import MergeShape
from gossamer.gossip.merge.rules.record import MergeRound, owners_in, record_hash
from gossamer.gossip.merge.timeouts import MergeTimeouts
from gossamer.gossip.merge.transfer.sources import BlobSources
from gossamer.gossip.messages import BlobRef
from gossamer.gossip.notifier import ChangeNotifier
from gossamer.p2p.transport import PeerId

LOAD_FACTOR_MAX = 2
"""A seeder takes at most this multiple of an even share of the partitions. The owners serve the rest."""


def is_seeded(shape: MergeShape, update_bytes: int, *, voters: int, newcomers: int) -> bool:
    return shape.rules.has_seeders and update_bytes >= SEEDED_BYTES_MIN and 0 < voters < newcomers


def seeders_of(record: MergeRecord, round_: MergeRound, shape: MergeShape) -> dict[int, PeerId]:
    """Return the seeder of each partition that has one."""
    newcomers = [each for each in record.contributors if each.peer not in round_.members]
    size, voters = sum(ref.size for ref in record.updates), len(record.contributors) - len(newcomers)
    if not is_seeded(shape, size, voters=voters, newcomers=len(newcomers)):
        return {}
    willing = [PeerId(each.peer) for each in newcomers if each.owns is not False]
    first = record.height % max(1, len(willing))
    turns = math.ceil(LOAD_FACTOR_MAX * len(record.moved) / len(newcomers))
    return dict(zip(record.moved, turns * (willing[first:] + willing[:first]), strict=False))


class Seeding:
    """``ask(peer, request, timeout_s)`` raises GossamerError if there is no reply."""

    def __init__(
        self,
        swarm: Swarm,
        *,
        chain: MergeChain,
        shape: MergeShape,
        sources: BlobSources,
        timeouts: MergeTimeouts,
        ask: Callable[[PeerId, AwaitUpdate, float], Awaitable[MergeReply]],
    ) -> None:
        self._swarm = swarm
        self._chain = chain
        self._shape = shape
        self._sources = sources
        self._timeouts = timeouts
        self._ask = ask
        self._seeded: deque[BlobRef] = deque(maxlen=2 * shape.partitions)
        self._arrived = ChangeNotifier()

    async def fetch(self, record: MergeRecord, partition: int, update: BlobRef) -> None:
        """As a newcomer, try to store ``update`` from its seeder or else its owners. The caller handles a failure."""
        round_, size = self._chain.round_after(record.parent), sum(ref.size for ref in record.updates)
        has_seeders = self._shape.rules.has_seeders and size >= SEEDED_BYTES_MIN
        if not has_seeders or round_ is None or self._swarm.local in round_.members:
            return
        seeder = seeders_of(record, round_, self._shape).get(partition)
        is_newest = self._chain.head in (record.parent, record_hash(record))
        if not is_newest and seeder != self._swarm.local:
            return  # Most members hold an older update.
        owners = owners_in(round_, record.contributors, self._shape)[partition]
        timeout_s = max(self._timeouts.usual_s(size), *map(self._swarm.merge_interval_s, owners))
        timeout_s = min(timeout_s, self._timeouts.transfer_s_max)
        if seeder is not None and seeder != self._swarm.local:
            await self._fetch_from(seeder, update, timeout_s)
        with contextlib.suppress(GossamerError):
            await self._sources.fetch(update, owners, timeout_s)
        # Also after a failure, so that those who wait turn to the owners.
        if seeder == self._swarm.local and update not in self._seeded:
            self._seeded.append(update)
            self._arrived.notify()

    async def _fetch_from(self, seeder: PeerId, update: BlobRef, timeout_s: float) -> None:
        if seeder in self._swarm.alive() and self._sources.well_placed([seeder]):
            try:
                await self._ask(seeder, AwaitUpdate(update=update), timeout_s)
                await self._sources.fetch(update, [seeder], timeout_s)
            except GossamerError:
                self._sources.note_straggler(seeder)

    async def wait_seeded(self, update: BlobRef) -> None:
        """Return once this node can serve ``update`` as its seeder. Raises CallRefused if that takes too long."""
        with trio.move_on_after(self._timeouts.transfer_s_max):
            while update not in self._seeded:
                await self._arrived.wait()
            return
        raise CallRefused("failed", "this member has not received that update")
