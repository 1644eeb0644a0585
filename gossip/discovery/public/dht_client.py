"""A client of the public libp2p DHT: finds the providers of a key and publishes our own provider records.

All results are hints. Addresses returned by a node on the internet must be public, so that a remote node
cannot make us dial into our local network.
"""

import logging
from collections.abc import Callable, Iterable, Sequence

import trio

from gossamer.common.errors import GossamerError, ProtocolUnsupported
from gossamer.gossip.address_ranges import is_public_host
from gossamer.gossip.discovery.address_book import can_be_dialled
from gossamer.gossip.discovery.dht.known_nodes import KnownNodes
from gossamer.gossip.discovery.dht.lookup import DhtParameters, Lookup, run_lookup
from gossamer.gossip.discovery.dht.routing_table import closest
from gossamer.p2p.circuits import split_circuit
from gossamer.p2p.identity.keys import is_peer_id
from gossamer.p2p.libp2p.protocols.binary_addresses import PACKED_BYTES_MAX
from gossamer.p2p.libp2p.protocols.kad_messages import (
    add_provider,
    get_providers,
    point_of_key,
    point_of_peer,
)
from gossamer.p2p.transport import PeerId, PeerInfo, Transport

PUBLIC_DHT = DhtParameters(point=point_of_peer, replication=20, concurrency=10, queries_max=64)
LOOKUP_TIMEOUT_S = 30.0
PROVIDERS_MAX = 256
ATTEMPTS_MAX = 4
"""While no node answers, a lookup starts again from other remembered nodes."""
RECENT_MAX = 64
"""The first attempt starts from the closest among this many of the nodes that answered last."""

_log = logging.getLogger(__name__)
"""A standard library logger, because it stays silent in commands that do not configure logging."""


class PublicDhtClient:
    """Queries the public DHT. ``on_non_dht_peer(info)`` is called for bootstrap peers that do not serve the DHT."""

    def __init__(self, on_non_dht_peer: Callable[[PeerInfo], None], known: KnownNodes | None = None) -> None:
        self._on_non_dht_peer = on_non_dht_peer
        self._known = known or KnownNodes()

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
        point, seen = point_of_key(key), set[PeerId]()

        def report(provider: PeerInfo) -> None:
            if provider.peer not in seen and len(seen) < PROVIDERS_MAX:
                seen.add(provider.peer)
                on_provider(provider)

        async def ask(info: PeerInfo) -> list[PeerInfo] | None:
            return await self.ask(transport, info, key, report, is_bootstrap=info in bootstrap_peers)

        await self._known.load()
        for seeds in self._seed_groups(bootstrap_peers, point):
            lookup = Lookup(point, seeds, local=transport.local.peer, parameters=PUBLIC_DHT)
            if nodes := await run_lookup(lookup, ask, timeout_s=timeout_s):
                await self._known.save()
                return nodes
            for seed in seeds:  # The timeout may have cancelled its query.
                self._known.failed(seed.peer)
        return []

    def _seed_groups(self, bootstrap_peers: Sequence[PeerInfo], point: bytes) -> list[list[PeerInfo]]:
        """Return the seeds of each attempt. A group is queried at once, so dead nodes do not hold up live ones."""
        size, recent = PUBLIC_DHT.concurrency, self._known.best(RECENT_MAX)
        first = [
            *bootstrap_peers,
            *closest(recent, point, max(0, size - len(bootstrap_peers)), PUBLIC_DHT.point),
        ]
        rest = [info for info in recent if info not in first]
        return [first, *(rest[start : start + size] for start in range(0, len(rest), size))][:ATTEMPTS_MAX]

    async def ask(
        self,
        transport: Transport,
        info: PeerInfo,
        key: bytes,
        on_provider: Callable[[PeerInfo], None],
        *,
        is_bootstrap: bool = False,
    ) -> list[PeerInfo] | None:
        """Ask one node for the providers of ``key``. Return the closer nodes that it names, or None if it is silent."""
        try:
            await transport.connect(info)
            reply = await get_providers(transport, info.peer, key)
        except GossamerError as error:
            _log.debug("no answer from %s: %s", info.peer, error.what)
            self._known.failed(info.peer)
            if isinstance(error, ProtocolUnsupported) and is_bootstrap:
                # A Gossamer node would send its calls over this connection, which does not answer them.
                await transport.disconnect(info.peer, "not a DHT node")
                self._on_non_dht_peer(info)
            return None
        self._known.answered(info)
        from_internet = is_public_host(transport.host_of(info.peer) or "")
        for provider in usable_members(reply.providers, routed=from_internet)[:PROVIDERS_MAX]:
            if provider.peer != transport.local.peer:
                on_provider(provider)
        return usable_nodes(reply.closer, routed=from_internet)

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


def usable_nodes(peers: Iterable[PeerInfo], *, routed: bool) -> list[PeerInfo]:
    """Return the DHT nodes in ``peers`` that may be dialled. ``routed`` is true if the sender is on the internet."""
    return _usable(peers, lambda text: _is_ip(text) and split_circuit(text) is None, routed=routed)


def usable_members(peers: Iterable[PeerInfo], *, routed: bool) -> list[PeerInfo]:
    """Return the providers in ``peers`` that may be Gossamer nodes. These may also use DNS names and relays."""
    return _usable(
        (provider for provider in peers if is_peer_id(provider.peer)), lambda text: True, routed=routed
    )


def _usable(peers: Iterable[PeerInfo], wanted: Callable[[str], bool], *, routed: bool) -> list[PeerInfo]:
    usable_peers = []
    for info in peers:
        addresses = (text.removesuffix(f"/p2p/{info.peer}") for text in info.addresses)
        usable = tuple(
            text
            for text in addresses
            if can_be_dialled(text, chars_max=PACKED_BYTES_MAX)
            and wanted(text)
            and (is_global_address(text) or not routed)
        )
        if usable:
            usable_peers.append(PeerInfo(info.peer, usable))
    return usable_peers


def is_global_address(address: str) -> bool:
    """Return whether ``address``, or its relay's address, has a DNS name or a public IP address."""
    return not _is_ip(address) or is_public_host(address.split("/")[2])


def _is_ip(address: str) -> bool:
    return address.startswith(("/ip4/", "/ip6/"))
