"""A client of the public libp2p DHT: finds the providers of a key and publishes our own provider records.

It never answers DHT queries, and treats all results as hints. DHT nodes are dialled only at IP addresses.
Addresses returned by a node on the internet must be public, so that a remote node cannot make us dial into
our local network.

A lookup costs at most ``PUBLIC_DHT.queries_max`` dials with a reply of 256 KiB each, and ends within
LOOKUP_TIMEOUT_S.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Sequence

import trio

from gossamer.common.errors import GossamerError, ProtocolUnsupported
from gossamer.gossip.address_ranges import is_public_host
from gossamer.gossip.discovery.address_book import can_be_dialled
from gossamer.gossip.discovery.dht.lookup import DhtParameters, Lookup
from gossamer.gossip.discovery.dht.lookup_driver import run_lookup
from gossamer.gossip.discovery.dht.routing_table import closest
from gossamer.p2p.identity.keys import is_peer_id
from gossamer.p2p.libp2p.protocols.binary_addresses import PACKED_BYTES_MAX
from gossamer.p2p.libp2p.protocols.kad_messages import (
    add_provider,
    get_providers,
    point_of_key,
    point_of_peer,
)
from gossamer.p2p.libp2p.relay.client import split_circuit
from gossamer.p2p.transport import PeerId, PeerInfo, Transport

PUBLIC_DHT = DhtParameters(point=point_of_peer, replication=20, concurrency=10, queries_max=64)
LOOKUP_TIMEOUT_S = 30.0
PROVIDERS_MAX = 256
KNOWN_MAX = 128
"""The number of responsive nodes remembered as seeds for the next lookup."""

_log = logging.getLogger(__name__)
"""A standard library logger, because it stays silent in commands that do not configure logging."""


class PublicDhtClient:
    """Queries the public DHT. ``on_non_dht_peer(record)`` is called for bootstrap peers that do not serve the DHT."""

    def __init__(self, on_non_dht_peer: Callable[[PeerInfo], None]) -> None:
        self._on_non_dht_peer = on_non_dht_peer
        self._known: dict[PeerId, PeerInfo] = {}

    async def find(
        self,
        transport: Transport,
        bootstrap_peers: Sequence[PeerInfo],
        key: bytes,
        on_provider: Callable[[PeerInfo], None],
        *,
        timeout_s: float = LOOKUP_TIMEOUT_S,
    ) -> list[PeerInfo]:
        """Look up ``key``, calling ``on_provider`` once per provider. Return the closest nodes that answered."""
        local, point, seen = transport.local.peer, point_of_key(key), set[PeerId]()

        async def ask(record: PeerInfo) -> list[PeerInfo] | None:
            try:
                await transport.connect(record)
                reply = await get_providers(transport, record.peer, key)
            except GossamerError as error:
                _log.debug("no answer from %s: %s", record.peer, error.what)
                self._known.pop(record.peer, None)
                if isinstance(error, ProtocolUnsupported) and record in bootstrap_peers:
                    # A Gossamer node would send its calls over this connection, which does not answer them.
                    await transport.disconnect(record.peer, "not a DHT node")
                    self._on_non_dht_peer(record)
                return None
            self._remember(record)
            routed = is_public_host(transport.host_of(record.peer) or "")
            for each in usable_members(reply.providers, routed=routed):
                if each.peer != local and each.peer not in seen and len(seen) < PROVIDERS_MAX:
                    seen.add(each.peer)
                    on_provider(each)
            return usable_nodes(reply.closer, routed=routed)

        known = closest(self._known.values(), point, PUBLIC_DHT.replication, PUBLIC_DHT.point)
        lookup = Lookup(point, [*known, *bootstrap_peers], local=local, parameters=PUBLIC_DHT)
        return await run_lookup(lookup, ask, timeout_s=timeout_s)

    async def provide(
        self, transport: Transport, key: bytes, holders: Iterable[PeerInfo], addresses: Sequence[str]
    ) -> int:
        """Send ``holders`` a provider record for ``key`` with our ``addresses``. Return how many received it."""
        own, sent = PeerInfo(transport.local.peer, tuple(addresses)), 0

        async def send(holder: PeerInfo) -> None:
            nonlocal sent
            try:
                await transport.connect(holder)
                await add_provider(transport, holder.peer, key, own)
                sent += 1
            except GossamerError as error:
                _log.debug("provider record not sent to %s: %s", holder.peer, error.what)

        async with trio.open_nursery() as nursery:
            for holder in holders:
                nursery.start_soon(send, holder)
        return sent

    def _remember(self, record: PeerInfo) -> None:
        self._known.pop(record.peer, None)
        self._known[record.peer] = record
        if len(self._known) > KNOWN_MAX:
            del self._known[next(iter(self._known))]


def usable_nodes(named: Iterable[PeerInfo], *, routed: bool) -> list[PeerInfo]:
    """Return the DHT nodes in ``named`` that may be dialled. ``routed`` is true if the sender is on the internet."""
    return _usable(named, lambda text: _is_ip(text) and split_circuit(text) is None, routed=routed)


def usable_members(named: Iterable[PeerInfo], *, routed: bool) -> list[PeerInfo]:
    """Return the providers in ``named`` that may be Gossamer nodes. These may also use DNS names and relays."""
    return _usable((each for each in named if is_peer_id(each.peer)), lambda text: True, routed=routed)


def _usable(named: Iterable[PeerInfo], wanted: Callable[[str], bool], *, routed: bool) -> list[PeerInfo]:
    records = []
    for record in named:
        addresses = (text.removesuffix(f"/p2p/{record.peer}") for text in record.addresses)
        usable = tuple(
            text
            for text in addresses
            if can_be_dialled(text, chars_max=PACKED_BYTES_MAX)
            and wanted(text)
            and (is_global_address(text) or not routed)
        )
        if usable:
            records.append(PeerInfo(record.peer, usable))
    return records


def is_global_address(address: str) -> bool:
    """Return whether ``address``, or its relay's address, has a DNS name or a public IP address."""
    return not _is_ip(address) or is_public_host(address.split("/")[2])


def _is_ip(address: str) -> bool:
    return address.startswith(("/ip4/", "/ip6/"))
