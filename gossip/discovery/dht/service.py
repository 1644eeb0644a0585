"""The DHT server: answers queries, refreshes the routing table and publishes this node's provider record.

The addresses that a querying peer claims are verified by a dial before they are passed on. A long-silent
contact is queried for a random key in its bucket, which refreshes the bucket and removes dead contacts.

Each query needs a short connection, which costs both sides together 10 to 20 ms of CPU time. A node therefore
repeats its self-lookup and its announcement at growing intervals.
"""

from collections.abc import Callable, Sequence

import trio

from gossamer.common.errors import CallRefused
from gossamer.gossip.discovery.dht.client import DhtClient, usable_contacts
from gossamer.gossip.discovery.dht.provider_records import ProviderStore, RecordRefused, sign_record
from gossamer.gossip.discovery.dht.routing_table import BUCKET_MAX, peer_key
from gossamer.gossip.discovery.messages import (
    DHT_PROTOCOL,
    DhtContact,
    Find,
    FindReply,
    Provide,
    ProviderRecord,
)
from gossamer.gossip.membership.swarm import Swarm
from gossamer.gossip.messages import Ack
from gossamer.p2p.transport import PeerId, PeerInfo

SETTLE_S = 2.0
"""The delay before the first announcement, so that it can reuse the connections to neighbours made meanwhile."""
ANNOUNCE_S_MIN, ANNOUNCE_S_MAX, ANNOUNCE_GROWTH = 5.0, 900.0, 3.0
"""The announcement interval and its growth. Four announcements fit in a record's lifetime, so one may be missed."""
REPUBLISH_S = 450.0
"""The minimum time before the record is sent again to a peer that accepted it."""
SEARCHING_S_MAX = 40.0
"""The longest announcement interval for a node that is looking for members, whose addresses may have changed."""
UNVERIFIED_MAX = 64
VERIFY_PAUSE_S = 1.0
STALE_S = 600.0  # A contact that has been silent for this long is queried.
REFRESH_PAUSE_S = 30.0
HINTS_MAX = 32  # Providers that one lookup may pass to the address book.
JITTER = 0.25


class DhtService:
    """Announces this node under ``key``, more often while ``is_searching()``, and passes members to ``hint``."""

    def __init__(
        self,
        swarm: Swarm,
        *,
        client: DhtClient,
        wall_time_s: Callable[[], float],
        key: bytes,
        hint: Callable[[PeerInfo], None],
        is_searching: Callable[[], bool],
    ) -> None:
        self.client = client
        self.store = ProviderStore(signer=swarm.signer, limits=swarm.limits, rng=swarm.rng)
        self._swarm = swarm
        self._transport = swarm.transport
        self._signer = swarm.signer
        self._reputation = swarm.reputation
        self._limits = swarm.limits
        self._rng = swarm.rng
        self._wall_time_s = wall_time_s
        self._key = key
        self._hint = hint
        self._is_searching = is_searching
        self._unverified: dict[PeerId, PeerInfo] = {}
        """Contacts that await a verifying dial, oldest first."""
        self._published_s: dict[PeerId, float] = {}
        """When each peer recently accepted this node's record."""
        self._addresses_changed = trio.Event()

    def addresses_changed(self) -> None:
        """Publish a new provider record soon, also to the peers that hold the current one."""
        self._addresses_changed.set()

    async def run(self) -> None:
        self._swarm.serve(DHT_PROTOCOL, Find | Provide, self._answer)
        await self.client.known.load()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._announce_periodically)
            nursery.start_soon(self._verify_contacts)
            nursery.start_soon(self._refresh_buckets)

    async def _answer(self, peer: PeerId, request: Find | Provide) -> FindReply | Ack:
        self._reputation.check_not_blocked(peer)
        match request:
            case Find(key=key, addresses=addresses):
                if addresses:
                    self._queue_for_verification([DhtContact(peer=peer, addresses=addresses)])
                closer = self.client.table.closest(key, exclude=peer)
                return FindReply(
                    records=self.store.sample(key, now_unix_s=self._wall_time_s()),
                    closer=[DhtContact(peer=info.peer, addresses=list(info.addresses)) for info in closer],
                )
            case Provide(record=record):
                self._store_record(record, peer)
                return Ack()

    def _store_record(self, record: ProviderRecord, peer: PeerId) -> None:
        """Store a record that ``peer`` sent for itself. Raises CallRefused if it is invalid."""
        try:
            if record.peer != peer:
                raise RecordRefused("signature")
            self.store.put(record, now_unix_s=self._wall_time_s())
        except RecordRefused as refused:
            if refused.reason != "expired":
                self._reputation.penalize(peer, refused.reason, "an invalid provider record")
            raise CallRefused(refused.reason, "the provider record is invalid or has expired") from refused

    def _queue_for_verification(self, contacts: Sequence[DhtContact]) -> None:
        for info in usable_contacts(contacts, self._limits):
            if len(self._unverified) < UNVERIFIED_MAX and self.client.table.would_accept(info):
                self._unverified.setdefault(info.peer, info)

    async def _verify_contacts(self) -> None:
        while True:
            await trio.sleep(VERIFY_PAUSE_S)
            if self._reputation.pause_reason:
                continue
            # An inbound connection does not prove that the peer can be dialled.
            connected = self._transport.peers()
            for peer, info in self._unverified.items():
                if peer not in connected or self._transport.dialled(peer) is not None:
                    del self._unverified[peer]
                    await self._ask(info, peer_key(self._signer.peer))
                    break

    async def _refresh_buckets(self) -> None:
        while True:
            await trio.sleep(REFRESH_PAUSE_S * self._jitter())
            if self._reputation.pause_reason:
                continue
            stale = self.client.table.stalest(before_s=trio.current_time() - STALE_S)
            if stale is not None:
                await self._ask(stale, self.client.table.key_near(stale.peer, self._rng))

    async def _ask(self, info: PeerInfo, key: bytes) -> None:
        answer = await self.client.ask(info, key)
        if answer is not None:
            self._queue_for_verification(answer.closer)

    async def _announce_periodically(self) -> None:
        await trio.sleep(SETTLE_S * self._jitter())
        pause_s = ANNOUNCE_S_MIN
        while True:
            if not self._reputation.pause_reason:
                if len(self.client.table) < BUCKET_MAX or pause_s == ANNOUNCE_S_MAX:
                    await self.client.find(peer_key(self._signer.peer), lambda record: None)
                await self._announce()
                await self.client.known.save()
            await self._wait(pause_s * self._jitter())
            if self._addresses_changed.is_set() or self._is_searching():  # A holder may have restarted.
                self._addresses_changed, self._published_s = trio.Event(), {}
            pause_s = min(
                ANNOUNCE_GROWTH * pause_s, SEARCHING_S_MAX if self._is_searching() else ANNOUNCE_S_MAX
            )

    async def _wait(self, pause_s: float) -> None:
        """Sleep for ``pause_s``, or less if this node's addresses change or it loses a member."""
        with trio.move_on_after(pause_s):
            while not self._addresses_changed.is_set():
                with trio.move_on_after(SEARCHING_S_MAX) as interval:
                    await self._addresses_changed.wait()
                if interval.cancelled_caught and self._is_searching():
                    return
            await trio.sleep(ANNOUNCE_S_MIN)  # Changes come in bursts.

    async def _announce(self) -> None:
        hints = 0

        def on_provider(record: ProviderRecord) -> None:
            nonlocal hints
            hints += 1
            if hints <= HINTS_MAX:
                self._hint(PeerInfo(PeerId(record.peer), tuple(record.addresses)))

        holders = await self.client.find(self._key, on_provider)
        addresses = self._transport.local.addresses[: self._limits.addresses_per_peer_max]
        if addresses:
            own = sign_record(self._signer, self._key, addresses, now_unix_s=self._wall_time_s())
            self.store.put(own, now_unix_s=self._wall_time_s())
            # Most of the closest peers were also closest last time, and still hold the record.
            now_s = trio.current_time()
            self._published_s = {
                peer: at_s for peer, at_s in self._published_s.items() if at_s > now_s - REPUBLISH_S
            }
            due = [holder for holder in holders if holder.peer not in self._published_s]
            accepted = await self.client.provide(own, due)
            self._published_s |= {holder.peer: now_s for holder in accepted}

    def _jitter(self) -> float:
        return self._rng.uniform(1 - JITTER, 1 + JITTER)
