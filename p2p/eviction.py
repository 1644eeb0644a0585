"""Who gives way when there are more than there is room for: one of those who come from where most come from.

Owns the rule that makes a range of an IP address, and the choice among connections. Pure functions. Anybody can have a
thousand peer ids; addresses in many ranges are harder to come by.
"""

from __future__ import annotations

import functools
import ipaddress
from collections import Counter
from collections.abc import Sequence

from gossamer.p2p.transport import PeerId

RANGE_BITS_IPV4, RANGE_BITS_IPV6 = 16, 32
RANGES_REMEMBERED = 1 << 14
LOCAL = "local"


@functools.lru_cache(maxsize=RANGES_REMEMBERED)
def range_of_host(host: str) -> str:
    """The range of an IP address: its /16 for version 4, its /32 for version 6.

    All that are not routed on the internet are one range, since they are on one's own network.
    """
    ip = ipaddress.ip_address(host)
    if not ip.is_global:
        return LOCAL
    bits = RANGE_BITS_IPV4 if ip.version == 4 else RANGE_BITS_IPV6
    return str(ipaddress.ip_network((ip, bits), strict=False))


def gives_way(present: Sequence[tuple[PeerId, str]], newcomer: str) -> PeerId | None:
    """Who of ``present``, each with its range and the longest here first, makes room for one from ``newcomer``.

    The one that came last from the most crowded range; None where the newcomer's own is as crowded, itself included.
    So a swarm within one range keeps to who came first, and whoever fills a node from one range keeps nobody else out.
    """
    crowd = Counter(each for _, each in present)
    most = max(crowd.values(), default=0)
    if most <= crowd[newcomer] + 1:
        return None
    return next(peer for peer, each in reversed(present) if crowd[each] == most)
