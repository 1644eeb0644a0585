"""The DHT client: sends the calls of a lookup and validates the replies.

A provider record is accepted only with a valid signature from its provider, and a contact is only a candidate
to query. Providers are reported as they are found, so callers need not wait for the lookup to finish.
"""

from collections.abc import Callable, Iterable, Sequence

import structlog
import trio

from gossamer.common.errors import CallRefused, MalformedMessage, TransportError
from gossamer.common.limits import Limits
from gossamer.gossip.discovery.address_book import can_be_dialled
from gossamer.gossip.discovery.dht.known_nodes import KnownNodes
from gossamer.gossip.discovery.dht.lookup import ALPHA, Lookup, run_lookup
from gossamer.gossip.discovery.dht.provider_records import RecordRefused, check_record
from gossamer.gossip.discovery.dht.routing_table import RoutingTable
from gossamer.gossip.discovery.messages import (
    DHT_PROTOCOL,
    DhtContact,
    Find,
    FindReply,
    Provide,
    ProviderRecord,
)
from gossamer.gossip.discovery.transient_connections import TransientConnections
from gossamer.gossip.messages import Ack, GossipMessage
from gossamer.gossip.reputation import PeerReputation
from gossamer.p2p.identity.keys import Signer, is_peer_id
from gossamer.p2p.streams.rpc import call
from gossamer.p2p.transport import PeerId, PeerInfo, Transport

CALL_TIMEOUT_S = 5.0  # Includes the dial.
CALLS_MAX = 4  # Concurrent calls, over all lookups of this node.
LOOKUP_TIMEOUT_S = 30.0
ANSWER_BYTES_MAX = 64 << 10
SEEDS_MAX = 8


log = structlog.get_logger()


class DhtClient:
    """Queries the DHT for one node.

    ``seeds()`` and the ``known`` nodes are queried while ``table`` is nearly empty. ``addresses()`` returns the
    addresses at which this node currently serves the DHT, or none if it is only a client.
    """

    def __init__(
        self,
        *,
        transport: Transport,
        transient: TransientConnections,
        signer: Signer,
        reputation: PeerReputation,
        limits: Limits,
        wall_time_s: Callable[[], float],
        seeds: Callable[[], Iterable[PeerInfo]],
        addresses: Callable[[], Sequence[str]] = tuple,
        known: KnownNodes | None = None,
    ) -> None:
        self.known = known or KnownNodes()
        self.table = RoutingTable(signer.peer)
        self._transport = transport
        self._transient = transient
        self._signer = signer
        self._reputation = reputation
        self._limits = limits
        self._wall_time_s = wall_time_s
        self._seeds = seeds
        self._addresses = addresses
        self._calls = trio.Semaphore(CALLS_MAX)

    async def find(self, key: bytes, on_provider: Callable[[ProviderRecord], None]) -> list[PeerInfo]:
        """Look up ``key``, calling ``on_provider`` once per provider. Return the closest peers that answered."""
        lookup = Lookup(key, self._initial_peers(key), local=self._signer.peer)
        known: set[str] = {self._signer.peer}

        async def ask(info: PeerInfo) -> list[PeerInfo] | None:
            answer = await self.ask(info, key)
            if answer is None:
                return None
            for provider in answer.records:
                if provider.peer not in known and self._is_valid(provider, key, info.peer):
                    known.add(provider.peer)
                    on_provider(provider)
            return usable_contacts(answer.closer, self._limits)

        return await run_lookup(lookup, ask, timeout_s=LOOKUP_TIMEOUT_S)

    async def ask(self, info: PeerInfo, key: bytes) -> FindReply | None:
        """Query one peer for ``key`` and update the routing table. Return None if the peer does not answer."""
        answer = await self._call(info, Find(key=key, addresses=list(self._addresses())), FindReply)
        if answer is None:
            self.table.failed(info.peer)
            self.known.failed(info.peer)
        else:
            self.table.answered(info, trio.current_time())
            self.known.answered(info)
        return answer

    async def provide(self, record: ProviderRecord, holders: Iterable[PeerInfo]) -> list[PeerInfo]:
        """Send this node's provider record to ``holders``, and return those that accepted it."""
        accepted = []

        async def ask(holder: PeerInfo) -> None:
            if await self._call(holder, Provide(record=record), Ack) is not None:
                accepted.append(holder)

        async with trio.open_nursery() as nursery:
            for holder in holders:
                nursery.start_soon(ask, holder)
        return accepted

    def _initial_peers(self, key: bytes) -> list[PeerInfo]:
        known = self.table.closest(key)
        if len(known) < ALPHA:
            known += [seed for seed in self._seeds() if seed.peer not in self.table][:SEEDS_MAX]
            known += self.known.best(SEEDS_MAX)
        return known

    async def _call[T: GossipMessage](
        self, info: PeerInfo, request: GossipMessage, reply_type: type[T]
    ) -> T | None:
        if self._reputation.is_blocked(info.peer):
            return None
        async with self._calls:
            with trio.move_on_after(CALL_TIMEOUT_S):
                try:
                    async with self._transient.connect(info):
                        return await call(
                            self._transport,
                            info.peer,
                            DHT_PROTOCOL,
                            request,
                            reply_type,
                            timeout_s=CALL_TIMEOUT_S,
                            bytes_max=ANSWER_BYTES_MAX,
                            depth_max=self._limits.cbor_depth_max,
                        )
                except MalformedMessage as error:
                    self._reputation.penalize(info.peer, "malformed", error.what)
                except TransportError as error:
                    log.debug("DHT call failed", peer=info.peer, error=error.what)
                    if isinstance(error, CallRefused):  # It may have reached its daily traffic limit.
                        self.known.forget(info.peer)
        return None

    def _is_valid(self, record: ProviderRecord, key: bytes, sender: PeerId) -> bool:
        try:
            check_record(
                record, key, now_unix_s=self._wall_time_s(), signer=self._signer, limits=self._limits
            )
        except RecordRefused as refused:
            # An expired record is no offence, since clocks differ.
            if refused.reason != "expired":
                self._reputation.penalize(sender, refused.reason, "an invalid provider record")
            return False
        return True


def usable_contacts(contacts: Iterable[DhtContact], limits: Limits) -> list[PeerInfo]:
    """Return the contacts that have a valid peer id and at least one dialable address."""
    usable_peers = []
    for contact in contacts:
        usable = tuple(a for a in contact.addresses if can_be_dialled(a, chars_max=limits.address_chars_max))
        if usable and is_peer_id(contact.peer):
            usable_peers.append(PeerInfo(PeerId(contact.peer), usable))
    return usable_peers
