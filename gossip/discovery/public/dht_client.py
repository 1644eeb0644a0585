"""The public hash table of libp2p, as a client: who provides a key, and having others know that we do.

Owns the searches, and which of the addresses that strangers name are dialled: nodes of the table at IP addresses, and
where the one who names them is on the internet, only such on the internet, so that nobody there sends us about a local
network. Never answers questions of the table, and believes nobody: who is named is a hint.

A search costs at most ``PUBLIC.asked_max`` dials with an answer of 256 KiB each, and LOOKUP_TIMEOUT_S.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Sequence

import trio

from gossamer.common.errors import GossamerError, ProtocolUnsupported
from gossamer.gossip.address_ranges import is_routed
from gossamer.gossip.discovery.address_book import can_be_dialled
from gossamer.gossip.discovery.dht.lookup import Lookup, Table
from gossamer.gossip.discovery.dht.lookup_driver import look_up
from gossamer.gossip.discovery.dht.routing_table import closest
from gossamer.p2p.identity.keys import is_peer_id
from gossamer.p2p.libp2p.protocols.binary_addresses import PACKED_BYTES_MAX
from gossamer.p2p.libp2p.protocols.kad_messages import (
    ask_providers,
    point_of_key,
    point_of_peer,
    tell_provider,
)
from gossamer.p2p.libp2p.relay.client import split_circuit
from gossamer.p2p.transport import PeerId, PeerRecord, Transport

PUBLIC = Table(point=point_of_peer, holders=20, at_once=10, asked_max=64)
LOOKUP_TIMEOUT_S = 30.0
PROVIDERS_MAX = 256
"""Handed on by one search."""
KNOWN_MAX = 128
"""Nodes that have answered, remembered for the next search."""

_log = logging.getLogger(__name__)
"""Of the standard library, which is silent in commands that set up no log."""


class PublicTable:
    """The table as one peer knows it. ``stranger(record)`` hears of entrances that are up and no nodes of the table."""

    def __init__(self, stranger: Callable[[PeerRecord], None]) -> None:
        self._stranger = stranger
        self._known: dict[PeerId, PeerRecord] = {}

    async def find(
        self,
        transport: Transport,
        entrances: Sequence[PeerRecord],
        key: bytes,
        found: Callable[[PeerRecord], None],
        *,
        timeout_s: float = LOOKUP_TIMEOUT_S,
    ) -> list[PeerRecord]:
        """Look ``key`` up; ``found`` hears of each provider once. Returns the closest that have answered."""
        local, point, heard = transport.local.peer, point_of_key(key), set[PeerId]()

        async def ask(record: PeerRecord) -> list[PeerRecord] | None:
            try:
                await transport.connect(record)
                named = await ask_providers(transport, record.peer, key)
            except GossamerError as error:
                _log.debug("no answer from %s: %s", record.peer, error.what)
                self._known.pop(record.peer, None)
                if isinstance(error, ProtocolUnsupported) and record in entrances:
                    # A Gossamer node would send its calls over this connection, which does not answer them.
                    await transport.disconnect(record.peer, "not a DHT node")
                    self._stranger(record)
                return None
            self._remember(record)
            routed = is_routed(transport.host_of(record.peer) or "")
            for each in members(named.providers, routed=routed):
                if each.peer != local and each.peer not in heard and len(heard) < PROVIDERS_MAX:
                    heard.add(each.peer)
                    found(each)
            return nodes(named.closer, routed=routed)

        known = closest(self._known.values(), point, PUBLIC.holders, PUBLIC.point)
        lookup = Lookup(point, [*known, *entrances], local=local, table=PUBLIC)
        return await look_up(lookup, ask, timeout_s=timeout_s)

    async def provide(
        self, transport: Transport, key: bytes, holders: Iterable[PeerRecord], addresses: Sequence[str]
    ) -> int:
        """Send ``holders`` a provider record for ``key`` with our ``addresses``; returns how many received it."""
        own, told = PeerRecord(transport.local.peer, tuple(addresses)), 0

        async def tell(holder: PeerRecord) -> None:
            nonlocal told
            try:
                await transport.connect(holder)
                await tell_provider(transport, holder.peer, key, own)
                told += 1
            except GossamerError as error:
                _log.debug("%s was not told: %s", holder.peer, error.what)

        async with trio.open_nursery() as nursery:
            for holder in holders:
                nursery.start_soon(tell, holder)
        return told

    def _remember(self, record: PeerRecord) -> None:
        self._known.pop(record.peer, None)
        self._known[record.peer] = record
        if len(self._known) > KNOWN_MAX:
            del self._known[next(iter(self._known))]


def nodes(named: Iterable[PeerRecord], *, routed: bool) -> list[PeerRecord]:
    """Those of ``named`` that may be asked too; ``routed``: whether who names them is on the internet."""
    return _usable(named, lambda text: _is_ip(text) and split_circuit(text) is None, routed=routed)


def members(named: Iterable[PeerRecord], *, routed: bool) -> list[PeerRecord]:
    """Those of ``named`` that may be nodes of Gossamer, which have names and relays too."""
    return _usable((each for each in named if is_peer_id(each.peer)), lambda text: True, routed=routed)


def _usable(named: Iterable[PeerRecord], wanted: Callable[[str], bool], *, routed: bool) -> list[PeerRecord]:
    found = []
    for record in named:
        addresses = (text.removesuffix(f"/p2p/{record.peer}") for text in record.addresses)
        usable = tuple(
            text
            for text in addresses
            if can_be_dialled(text, chars_max=PACKED_BYTES_MAX)
            and wanted(text)
            and (leads_there(text) or not routed)
        )
        if usable:
            found.append(PeerRecord(record.peer, usable))
    return found


def leads_there(address: str) -> bool:
    """Whether ``address`` means the same on the whole internet: names and routed hosts do, also those of relays."""
    return not _is_ip(address) or is_routed(address.split("/")[2])


def _is_ip(address: str) -> bool:
    return address.startswith(("/ip4/", "/ip6/"))
