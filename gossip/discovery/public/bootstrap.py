"""By which nodes the public hash table of libp2p is entered, and how such nodes are named.

Owns the one list of addresses outside that Gossamer knows. It is used where a person asks for the public network and
names no other nodes, and nowhere else.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import trio

from gossamer.common.errors import AddressError
from gossamer.gossip.discovery.address_book import can_be_dialled
from gossamer.p2p.libp2p.protocols.binary_addresses import PACKED_BYTES_MAX, normal
from gossamer.p2p.libp2p.security.foreign_keys import id_bytes
from gossamer.p2p.libp2p.tcp.dnsaddr import TextRecords, addresses_behind, text_records
from gossamer.p2p.transport import PeerId, PeerRecord

LIBP2P_BOOTSTRAP = (
    "/dnsaddr/bootstrap.libp2p.io/p2p/QmNnooDu7bfjPFoTZYxMNLWUQJyrVwtbZg5gBMjTezGAJN",
    "/dnsaddr/bootstrap.libp2p.io/p2p/QmQCU2EcMqAqQPR2i9bChDtGNJchTbq5TbXJJ16u19uLTa",
    "/dnsaddr/bootstrap.libp2p.io/p2p/QmbLHAnMoJPWSCR5Zhtx6BHJX9KiKNN6tpvbUcqanj75Nb",
    "/dnsaddr/bootstrap.libp2p.io/p2p/QmcZf59bWwK5XFi76CZX8cbJ4BhTzzA3gU1ZjYZcYW3dwt",
    "/ip4/104.131.131.82/tcp/4001/p2p/QmaCpDMGvV2BGHeYERUEnRQAwe3N8SzbUtfsmvsqQLuvuJ",
)
"""Those with which programs of libp2p begin."""


def entrances(named: Sequence[str]) -> tuple[str, ...]:
    """Where to enter: by the nodes ``named``, or by everybody's. Raises AddressError."""
    return tuple(map(check_entrance, named)) or LIBP2P_BOOTSTRAP


def check_entrance(text: str) -> str:
    """``text``, if it is the address of a peer of libp2p over TCP, or ``/dnsaddr/``. Raises AddressError."""
    address = text.rpartition("/p2p/")[0]
    host = address.removeprefix("/dnsaddr/")
    try:
        if can_be_dialled(address, chars_max=PACKED_BYTES_MAX) or (host != address and "/" not in host):
            id_bytes(PeerId(normal(text).rpartition("/p2p/")[2]))
            return normal(text)
    except ValueError:
        pass
    raise AddressError(
        f"{text!r} names no node of the public hash table",
        why="it is entered by nodes that answer at a TCP port, each named with its peer id",
        fix="addresses look like /ip4/192.0.2.7/tcp/4001/p2p/12D3Koo... or /dnsaddr/example.org/p2p/Qm...",
    )


async def look_up_entrances(texts: Iterable[str], look_up: TextRecords = text_records) -> list[PeerRecord]:
    """The nodes that ``texts`` name, with the addresses of each that can be dialled."""
    found: dict[PeerId, set[str]] = {}

    async def add(text: str) -> None:
        peer = PeerId(text.rpartition("/p2p/")[2])
        addresses = [each.rpartition("/p2p/")[0] for each in await addresses_behind(text, look_up)]
        usable = {each for each in addresses if can_be_dialled(each, chars_max=PACKED_BYTES_MAX)}
        found[peer] = found.get(peer, set()) | usable

    async with trio.open_nursery() as nursery:
        for text in texts:
            nursery.start_soon(add, text)
    return [PeerRecord(peer, tuple(sorted(addresses))) for peer, addresses in found.items() if addresses]
