"""Spreads an update among many members without a vote, so that a few owners need not upload it to each of them.

Such a reader asks an owner for a *seeder*: an earlier reader of the same update, which it then fetches the update
from. Every reader may become a seeder, so the number of copies doubles with each transfer. A seeder needs no trust,
because the record names the update's hash. Voters never depend on one, and a reader whose seeders fail turns to the
owners.
"""

import math
from collections.abc import Awaitable, Callable, Collection, Sequence
from weakref import WeakValueDictionary

import trio

from gossamer.common.errors import CallRefused, GossamerError
from gossamer.common.size_policy import SEEDED_BYTES_MIN
from gossamer.gossip.membership.swarm import Swarm
from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.gossip.merge.host import BlobHost
from gossamer.gossip.merge.messages import (
    AVOIDED_MAX,
    AwaitUpdate,
    MergeRecord,
    MergeReply,
    Seeder,
    WantSeeder,
)
from gossamer.gossip.merge.rules.blob_sizes import MergeShape
from gossamer.gossip.merge.rules.record import MergeRound, owners_of
from gossamer.gossip.merge.timeouts import ASSUMED_UPLINK_BYTES_PER_S, MergeTimeouts
from gossamer.gossip.merge.transfer.sources import BlobSources
from gossamer.gossip.messages import BlobRef, GossipMessage
from gossamer.p2p.transport import PeerId

READERS_PER_OWNER_MAX = 2
"""Up to this many readers for each owner fetch their updates directly."""
OWN_UPLOAD_FACTOR = 3
"""An owner counts its own uploads as this much longer, because merges need its uplink."""
SEEDERS_TRIED_MAX = 2
UPDATES_MAX = 1024
"""Limit on the updates whose readers an owner remembers."""


def is_seeded(shape: MergeShape, update_bytes: int, *, owners: int, readers: int) -> bool:
    is_crowd = 0 < READERS_PER_OWNER_MAX * owners < readers
    return shape.rules.has_seeders and update_bytes >= SEEDED_BYTES_MIN and is_crowd


class SeederSchedule:
    """An owner's plan for the spread of its updates. It does no I/O, and assumes the same uplink for everyone."""

    def __init__(self, local: PeerId) -> None:
        self._local = local
        self._ready_s: dict[BlobRef, dict[PeerId, float]] = {}
        """When each reader of an update should have it, in the order in which they asked."""
        self._free_s: dict[PeerId, float] = {}

    def assign(
        self, update: BlobRef, reader: PeerId, able: Collection[PeerId], *, may_seed: bool, now_s: float
    ) -> PeerId:
        """Return this node, or the one of the ``able`` earlier readers that can deliver ``update`` first."""
        ready_s = self._ready_s[update] = self._ready_s.pop(update, {})
        if len(self._ready_s) > UPDATES_MAX:
            del self._ready_s[next(iter(self._ready_s))]
        self._free_s = {peer: at_s for peer, at_s in self._free_s.items() if at_s > now_s}
        upload_s = update.size / ASSUMED_UPLINK_BYTES_PER_S
        done_s = {self._local: self._free_s.get(self._local, now_s) + OWN_UPLOAD_FACTOR * upload_s}
        for peer, at_s in ready_s.items():
            if peer == reader:  # Later readers may be waiting for it.
                break
            if peer in able:
                done_s[peer] = max(at_s, self._free_s.get(peer, now_s)) + upload_s
        seeder = min(done_s, key=done_s.__getitem__)
        if reader not in ready_s:  # Only its first request counts, so that no reader can fill the schedule.
            self._free_s[seeder] = done_s[seeder]
            saved_s = (OWN_UPLOAD_FACTOR - 1) * upload_s if seeder == self._local else 0.0
            ready_s[reader] = max(now_s, done_s[seeder] - saved_s) if may_seed else math.inf
        return seeder


class Seeding:
    """``ask(peer, request, timeout_s)`` raises GossamerError if there is no reply.

    ``may_seed()`` returns whether this node's connection is good enough to pass updates on.
    """

    def __init__(
        self,
        swarm: Swarm,
        *,
        chain: MergeChain,
        shape: MergeShape,
        blobs: BlobHost,
        sources: BlobSources,
        timeouts: MergeTimeouts,
        ask: Callable[[PeerId, GossipMessage, float], Awaitable[MergeReply]],
        may_seed: Callable[[], bool],
    ) -> None:
        self._swarm = swarm
        self._chain = chain
        self._shape = shape
        self._blobs = blobs
        self._sources = sources
        self._timeouts = timeouts
        self._ask = ask
        self._may_seed = may_seed
        self._schedule = SeederSchedule(swarm.local)
        self._fetching: WeakValueDictionary[BlobRef, trio.Lock] = WeakValueDictionary()

    async def fetch(self, record: MergeRecord, partition: int, update: BlobRef) -> None:
        """In a crowd, try to store ``update`` from a seeder. The caller handles a failure."""
        if self._blobs.holds(update) or not (owners := self._owners_in_crowd(record, partition)):
            return
        size = sum(ref.size for ref in record.updates)
        timeout_s = max(self._timeouts.usual_s(size), *map(self._swarm.merge_interval_s, owners))
        timeout_s = min(timeout_s, self._timeouts.transfer_s_max)
        async with self._fetching.setdefault(update, trio.Lock()):
            failed: list[PeerId] = []
            while not self._blobs.holds(update) and len(failed) < SEEDERS_TRIED_MAX:
                seeder = owner = owners[update.root[0] % len(owners)]
                try:
                    if (seeder := await self._seeder_from(owner, update, failed)) != owner:
                        await self._ask(seeder, AwaitUpdate(update=update), timeout_s)
                    await self._sources.fetch(update, [seeder], timeout_s)
                except GossamerError as error:
                    if seeder == owner:
                        return
                    failed.append(seeder)
                    if not isinstance(error, CallRefused):  # A prompt refusal has cost nothing.
                        self._sources.note_straggler(seeder)

    def _owners_in_crowd(self, record: MergeRecord, partition: int) -> Sequence[PeerId]:
        """Return the live owners of a partition, or none if this node should not use a seeder."""
        if not self._shape.rules.has_seeders or self._swarm.local in self._chain.current_round.members:
            return ()
        round_ = self._chain.round_after(record.parent) or MergeRound.after(record)
        owners, alive = owners_of(record, round_, self._shape), set(self._swarm.alive())
        live = alive.intersection(peer for peers in owners.values() for peer in peers)
        size = sum(ref.size for ref in record.updates)
        if not is_seeded(self._shape, size, owners=len(live), readers=len(alive - live)):
            return ()
        return [peer for peer in owners[partition] if peer in live and peer != self._swarm.local]

    async def _seeder_from(self, owner: PeerId, update: BlobRef, failed: Sequence[PeerId]) -> PeerId:
        alive, relay_of = self._swarm.alive(), self._swarm.transport.relay_of
        avoided = [*failed, *(peer for peer in alive if self._timeouts.is_straggler(peer) or relay_of(peer))]
        request = WantSeeder(update=update, may_seed=self._may_seed(), avoided=[*avoided[:AVOIDED_MAX]])
        reply = await self._ask(owner, request, self._swarm.limits.call_timeout_s)
        if (
            isinstance(reply, Seeder)
            and reply.peer in alive
            and reply.peer not in (*avoided, self._swarm.local)
        ):
            return PeerId(reply.peer)
        return owner

    def assign(self, reader: PeerId, request: WantSeeder) -> Seeder:
        """Raises CallRefused unless this node has the update."""
        if not self._blobs.holds(request.update):
            raise CallRefused("failed", "this member does not have that update")
        alive = set(self._swarm.alive())
        if reader not in alive:  # Its first heartbeat is on its way. Only members are remembered.
            return Seeder(peer=self._swarm.local)
        able, now_s = alive.difference(request.avoided), trio.current_time()
        return Seeder(
            peer=self._schedule.assign(request.update, reader, able, may_seed=request.may_seed, now_s=now_s)
        )

    async def wait_seeded(self, update: BlobRef) -> None:
        """Return once this node can serve ``update``. Raises CallRefused if it is not fetching it, or fails to."""
        if not self._blobs.holds(update) and (fetching := self._fetching.get(update)):
            with trio.move_on_after(self._timeouts.transfer_s_max):
                async with fetching:
                    pass
        if not self._blobs.holds(update):
            raise CallRefused("failed", "this member has not received that update")
