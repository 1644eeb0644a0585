"""Decides which network the ``--bootstrap`` addresses belong to."""

from collections.abc import Sequence

from gossamer.common.errors import AddressError
from gossamer.node.home.config import NodeConfig
from gossamer.p2p.identity.keys import is_peer_id


def split_bootstrap(config: NodeConfig, bootstrap: Sequence[str]) -> tuple[list[str], tuple[str, ...]]:
    """Return the addresses as ``(Gossamer peers, public DHT peers)``. Raises AddressError."""
    if config.public or config.relays:
        from gossamer.gossip.discovery.public.bootstrap import bootstrap_peers_or_default

        return [], bootstrap_peers_or_default(bootstrap)
    for text in bootstrap:
        _reject_non_gossamer_peer(text)
    return list(bootstrap), ()


def _reject_non_gossamer_peer(text: str) -> None:
    """Raise AddressError if ``text`` is the address of a libp2p node that cannot be a Gossamer node."""
    if is_peer_id(text.rpartition("/p2p/")[2]) and not text.startswith("/dnsaddr/"):
        return
    from gossamer.gossip.discovery.public.bootstrap import check_bootstrap_peer

    try:
        check_bootstrap_peer(text)
    except AddressError:  # Node startup reports other malformed addresses.
        return
    raise AddressError(
        f"{text!r} is a libp2p node, but not a Gossamer node",
        why="a Gossamer node has an IP address or a host name, and an id that begins with 12D3Koo",
        fix=[
            "to enter the public libp2p network through it, add --public or --relays",
            "or name a Gossamer node",
        ],
    )
