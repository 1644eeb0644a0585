"""libp2p's public network, for commands that look for swarms there or make one known.

Owns who is asked, and that a person is told what the world learns by it. Nothing here is done unless it is asked for:
``--public`` or ``--relays``, or the settings of those names.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import TYPE_CHECKING

from gossamer.cli.common import Common
from gossamer.common.errors import AddressError, InviteError

if TYPE_CHECKING:
    from gossamer.node.home.config import NodeConfig

MEMBERS_MAX = 16
"""Addresses of members that a newcomer begins with."""


def ways_in(
    common: Common, config: NodeConfig, bootstrap: Sequence[str] | None
) -> tuple[list[str], tuple[str, ...]]:
    """Members, and nodes of the public hash table, to begin with: what ``--bootstrap`` names is one or the other.

    Raises AddressError.
    """
    named = list(bootstrap or ())
    if not config.public and not config.relays:
        for text in named:
            _refuse_foreign(text)
        return named, ()
    from gossamer.gossip.discovery.public.bootstrap import entrances

    if config.public:
        common.hint(
            "public    libp2p's public network tells everybody this node's id and addresses,"
            " and that its swarm is public"
        )
    else:
        common.hint(
            "relays    public libp2p relays see this node's id, its IP address and who connects to it"
        )
    option = "--no-public" if config.public else "--no-relays"
    common.hint(f"          what else leaves this machine: docs/PRIVACY.md    not to do so: {option}")
    return [], entrances(named)


def members_of(run: bytes, entrances: Sequence[str]) -> list[str]:
    """Addresses of members of ``run`` that the public hash table knows. Raises PeerUnreachable."""
    if not entrances:
        return []
    import trio

    from gossamer.gossip.discovery.public.runs import find_members

    return trio.run(find_members, entrances, run, MEMBERS_MAX)


def leads_nowhere(run: bytes, entrances: Sequence[str]) -> InviteError:
    """Why ``run`` cannot be joined by its id alone."""
    if entrances:
        return InviteError(
            "the public network knows no member of this run",
            why="its members may not be public, or none of them is up",
            fix="see which swarms are: gossamer swarms --public    or ask a member for an invite",
        )
    return InviteError(
        "a run id alone leads nowhere",
        why="somebody must be known to ask: a node of any run, or the local network",
        fix=f"gossamer join {run.hex()} --bootstrap ADDR    or, in its place, --lan on the same network, or --public",
    )


def _refuse_foreign(text: str) -> None:
    """Raises AddressError for the address of a node of libp2p that can be none of Gossamer."""
    from gossamer.p2p.identity.keys import is_peer_id

    if is_peer_id(text.rpartition("/p2p/")[2]) and not text.startswith("/dnsaddr/"):
        return
    from gossamer.gossip.discovery.public.bootstrap import check_entrance

    foreign = False
    with contextlib.suppress(AddressError):  # Whoever starts the node says what is wrong with any other text.
        check_entrance(text)
        foreign = True
    if foreign:
        raise AddressError(
            f"{text!r} names a node of libp2p, and none of Gossamer",
            why="nodes of Gossamer have ids that begin with 12D3Koo, and an IP address or a name",
            fix="if it is to lead to libp2p's public network, add --public or --relays    or name a node of Gossamer",
        )
