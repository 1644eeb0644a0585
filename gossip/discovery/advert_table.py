"""A bounded table of validated adverts from members of any run. No I/O.

Anyone can sign an advert for any run, so adverts are only hints. Keys are free and advertised addresses are
unverified, so capacity is shared by source instead: the address range of the peer that forwarded the advert.
If the table or a run's share is full, the source with the most adverts yields a place to one with fewer.
"""

import random
from collections import Counter
from dataclasses import dataclass

from gossamer.common.errors import AddressError
from gossamer.common.limits import Limits
from gossamer.gossip.address_ranges import is_public_host, range_of
from gossamer.gossip.discovery.address_book import parse_peer_address
from gossamer.gossip.discovery.dht.provider_records import CLOCK_SKEW_S
from gossamer.p2p.identity.advert import Advert, AdvertRefused, read_advert
from gossamer.p2p.identity.keys import Signer
from gossamer.p2p.libp2p.tcp.listening import multiaddr_of
from gossamer.p2p.transport import PeerId

ADVERTS_HELD_MAX = 256
ADVERTS_PER_RUN_MAX = 4
"""Enough to join a run, and few enough that a large swarm does not crowd out others."""
ADVERTS_PER_SOURCE_MAX = 64
ADVERT_LIFETIME_S = 12 * 3600
"""The lifetime of a node's own advert, and thus the longest time for which a stopped swarm is advertised."""
ADVERT_LIFETIME_S_MAX = 2 * 86400
"""The longest lifetime that is accepted in another node's advert."""
REPLY_BYTES_MAX = 512 << 10  # Half a frame.


@dataclass(frozen=True, slots=True)
class _Entry:
    advert: Advert
    line: bytes
    source: str


class AdvertTable:
    def __init__(self, *, signer: Signer, limits: Limits, rng: random.Random) -> None:
        self._signer = signer
        self._limits = limits
        self._rng = rng
        self._entries: dict[tuple[str, str], _Entry] = {}  # By (run, peer).

    def __len__(self) -> int:
        return len(self._entries)

    def put(self, line: bytes, source: str, *, now_unix_s: float) -> None:
        """Store an advert forwarded by ``source`` if there is space. Raises AdvertRefused."""
        advert = read_advert(line, now_unix_s, self._signer)
        self._check(advert, now_unix_s)
        key = advert.claim.run, advert.peer
        entry = self._entries.get(key)
        if entry is not None:
            # A newer version replaces the old one and still counts against the original source.
            source = entry.source
            if advert.claim.expires_unix_s <= entry.advert.claim.expires_unix_s:
                return
        elif advert.peer == self._signer.peer or not self._evict_for(advert.claim.run, source, now_unix_s):
            return
        self._entries[key] = _Entry(advert, advert.line().encode(), source)

    def sample(self, own: Advert | None, count: int, *, now_unix_s: float) -> list[bytes]:
        """Return ``own`` and random stored adverts as encoded lines: up to ``count``, within the reply size limit."""
        self._drop_expired(now_unix_s)
        lines = [] if own is None else [own.line().encode()]
        stored = [entry.line for entry in self._entries.values()]
        lines += self._rng.sample(stored, min(count - len(lines), len(stored)))
        while sum(map(len, lines)) > REPLY_BYTES_MAX:
            lines.pop()
        return lines

    def runs_named(self, name: str) -> set[str]:
        return {run for (run, _), entry in self._entries.items() if entry.advert.claim.name == name}

    def _check(self, advert: Advert, now_unix_s: float) -> None:
        """Apply the checks for forwarded adverts, which are stricter than those for lists. Raises AdvertRefused."""
        if advert.claim.expires_unix_s > now_unix_s + ADVERT_LIFETIME_S_MAX + CLOCK_SKEW_S:
            raise AdvertRefused("expired", "its lifetime is too long for a forwarded advert")
        try:
            for address in advert.claim.addresses:
                parse_peer_address(address, chars_max=self._limits.address_chars_max)
        except AddressError as error:
            raise AdvertRefused("malformed", error.what) from error

    def _evict_for(self, run: str, source: str, now_unix_s: float) -> bool:
        """Return whether another advert for ``run`` from ``source`` fits, evicting another source's if justified."""
        self._drop_expired(now_unix_s)
        if sum(entry.source == source for entry in self._entries.values()) >= ADVERTS_PER_SOURCE_MAX:
            return False
        rivals = [key for key in self._entries if key[0] == run]
        if len(rivals) < ADVERTS_PER_RUN_MAX:
            if len(self._entries) < ADVERTS_HELD_MAX:
                return True
            rivals = list(self._entries)
        counts = Counter(self._entries[key].source for key in rivals)
        ((top_source, top_count),) = counts.most_common(1)
        if top_count <= counts[source] + 1:
            return False
        evicted = self._rng.choice([key for key in rivals if self._entries[key].source == top_source])
        del self._entries[evicted]
        return True

    def _drop_expired(self, now_unix_s: float) -> None:
        for key, entry in list(self._entries.items()):
            if entry.advert.claim.expires_unix_s <= now_unix_s:
                del self._entries[key]


def source_of(peer: PeerId, host: str | None) -> str:
    """Return the source that a peer counts as: its public address range, "relayed", or on a LAN the peer itself."""
    if host is None:
        return "relayed"
    return range_of(multiaddr_of(host, 1)) if is_public_host(host) else peer
