"""Evict connections from the most crowded IP range: peer ids are free, but addresses in many ranges are not."""

import functools
import ipaddress
from collections import Counter
from collections.abc import Sequence

from gossamer.p2p.transport import PeerId

RANGE_BITS_IPV4, RANGE_BITS_IPV6 = 16, 32
RANGE_CACHE_SIZE = 1 << 14
LOCAL = "local"


@functools.lru_cache(maxsize=RANGE_CACHE_SIZE)
def range_of_host(host: str) -> str:
    """Return the /16 of an IPv4 address or the /32 of an IPv6 address. All non-public addresses form one range."""
    ip = ipaddress.ip_address(host)
    if not ip.is_global:
        return LOCAL
    bits = RANGE_BITS_IPV4 if ip.version == 4 else RANGE_BITS_IPV6
    return str(ipaddress.ip_network((ip, bits), strict=False))


def choose_eviction(present: Sequence[tuple[PeerId, str]], newcomer: str) -> PeerId | None:
    """Return the peer to evict for a newcomer from the range ``newcomer``, or None to refuse the newcomer.

    ``present`` lists (peer, range) pairs, oldest first. The newest peer of the most crowded range is evicted,
    unless the newcomer's own range would be just as crowded. A swarm within one range is therefore first
    come, first served, and an attacker who fills a node from one range cannot keep other peers out.
    """
    counts = Counter(ip_range for _, ip_range in present)
    largest = max(counts.values(), default=0)
    if largest <= counts[newcomer] + 1:
        return None
    return next(peer for peer, ip_range in reversed(present) if counts[ip_range] == largest)
