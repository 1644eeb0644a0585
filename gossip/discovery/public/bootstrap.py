"""Bootstrap peers of the public libp2p DHT: the default list, and the validation and resolution of addresses.

The default list holds the only external addresses built into Gossamer. It is used only if the user asks for
the public network and names no other bootstrap peers.
"""

import contextlib
from collections import defaultdict
from collections.abc import Iterable, Sequence

import trio
from blake3 import blake3

from gossamer.common.errors import AddressError
from gossamer.gossip.discovery.address_book import can_be_dialled, is_libp2p_id
from gossamer.gossip.discovery.dht.known_nodes import KnownNodes
from gossamer.gossip.disk import Disk
from gossamer.p2p.libp2p.protocols.binary_addresses import PACKED_BYTES_MAX, normalize_address
from gossamer.p2p.libp2p.tcp.dnsaddr import DNSADDR, TextRecords, resolve_dnsaddr, text_records
from gossamer.p2p.transport import PeerId, PeerInfo

LIBP2P_BOOTSTRAP = (
    "/dnsaddr/bootstrap.libp2p.io",
    "/dnsaddr/va1.bootstrap.libp2p.io",
    "/dnsaddr/bootstrap.ipni.io",
    "/ip4/104.131.131.82/tcp/4001/p2p/QmaCpDMGvV2BGHeYERUEnRQAwe3N8SzbUtfsmvsqQLuvuJ",
)
"""The names have no peer ids, so that their operators can replace the nodes. The DHT gives only hints anyway."""
PEERS_PER_NAME_MAX, ADDRESSES_PER_PEER_MAX = 8, 8
IF_SILENT = (
    "check this machine's internet connection: gossamer doctor",
    "or do without the DHT, with a rendezvous on a reachable machine: gossamer join 'INVITE' --bootstrap-only",
    "or enter it through any IPFS node, whose addresses `ipfs id` prints: --bootstrap /ip4/HOST/tcp/4001/p2p/ID",
)
"""What to do if neither the bootstrap peers nor the remembered nodes answer."""


def known_public_nodes(disk: Disk | None, bootstrap_peers: Sequence[str]) -> KnownNodes:
    """Return the nodes that were found through ``bootstrap_peers``. Other peers may lead into a separate network."""
    digest = blake3("\n".join(sorted(bootstrap_peers)).encode()).hexdigest(8)
    network = "default" if tuple(bootstrap_peers) == LIBP2P_BOOTSTRAP else digest
    return KnownNodes(disk, f"dht_nodes.{network}.json")


def bootstrap_peers_or_default(addresses: Sequence[str]) -> tuple[str, ...]:
    """Return the validated bootstrap ``addresses``, or the defaults if there are none. Raises AddressError."""
    return tuple(map(check_bootstrap_peer, addresses)) or LIBP2P_BOOTSTRAP


def check_bootstrap_peer(text: str) -> str:
    """Return ``text`` normalized if it is a libp2p peer's TCP address or a ``/dnsaddr/``. Raises AddressError."""
    with contextlib.suppress(ValueError):
        normalized = normalize_address(text)
        address, has_id, peer = normalized.partition("/p2p/")
        is_name = address.startswith(DNSADDR) and "/" not in address.removeprefix(DNSADDR)
        if _tcp_peer(normalized) or (is_name and (is_libp2p_id(peer) or not has_id)):
            return normalized
    raise AddressError(
        f"{text!r} is not the address of a public DHT node",
        why="a bootstrap address needs a TCP port and a peer id, or begins with /dnsaddr/",
        fix="addresses look like /ip4/192.0.2.7/tcp/4001/p2p/12D3Koo... or /dnsaddr/example.org",
    )


async def resolve_bootstrap_peers(
    texts: Iterable[str], look_up: TextRecords = text_records
) -> list[PeerInfo]:
    """Return the peers at ``texts`` that can be dialled. A name without a peer id stands for all peers under it."""
    resolved: defaultdict[PeerId, set[str]] = defaultdict(set)

    async def add(text: str) -> None:
        found = list(filter(None, map(_tcp_peer, await resolve_dnsaddr(text, look_up))))
        chosen = list(dict.fromkeys(info.peer for info in found))[:PEERS_PER_NAME_MAX]
        for info in found:
            if info.peer in chosen:
                resolved[info.peer].update(info.addresses)

    async with trio.open_nursery() as nursery:
        for text in texts:
            nursery.start_soon(add, text)
    return [
        PeerInfo(peer, tuple(sorted(addresses)[:ADDRESSES_PER_PEER_MAX]))
        for peer, addresses in resolved.items()
    ]


def _tcp_peer(text: str) -> PeerInfo | None:
    address, _, peer = text.rpartition("/p2p/")
    is_usable = can_be_dialled(address, chars_max=PACKED_BYTES_MAX) and is_libp2p_id(peer)
    return PeerInfo(PeerId(peer), (address,)) if is_usable else None
