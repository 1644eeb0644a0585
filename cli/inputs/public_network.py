"""Use of the public libp2p network by commands that find or announce swarms.

The network is contacted only with ``--public`` or ``--relays``, or the settings of the same names, and the
user is shown what that reveals.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from gossamer.common.errors import InviteError
from gossamer.node.home.folder import Home

if TYPE_CHECKING:
    from gossamer.gossip.disk import Disk

MEMBERS_MAX = 16
"""The most member addresses that a joining node starts with."""


def disk_for_dht_nodes(home: Home) -> Disk | None:
    """Return where to remember the DHT nodes that answer, or None if the home is unusable. A search needs none."""
    from gossamer.node.home.disk import LocalDisk

    try:
        return LocalDisk(home.state_folder)
    except OSError:
        return None


def find_public_members(home: Home, run: bytes, public_peers: Sequence[str]) -> list[str]:
    """Look up member addresses of ``run`` in the public DHT. Raises PeerUnreachable."""
    if not public_peers:
        return []
    import trio

    from gossamer.gossip.discovery.public.runs import find_members

    return trio.run(find_members, public_peers, run, MEMBERS_MAX, disk_for_dht_nodes(home))


def no_members_error(run: bytes, public_peers: Sequence[str]) -> InviteError:
    if public_peers:
        return InviteError(
            "the public network knows no member of this run",
            why="its members may not be public, or none of them is running",
            fix=["list the public swarms: gossamer swarms --public", "or ask a member for an invite"],
        )
    return InviteError(
        "a run id alone is not enough to find the swarm",
        why="the node needs a peer to ask: a node of any run, or the local network",
        fix=[f"gossamer join {run.hex()} --bootstrap ADDR", "or use --lan on the same network, or --public"],
    )
