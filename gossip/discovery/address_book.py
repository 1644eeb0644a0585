"""The address book: where each peer can be dialled, its dial history and its backoff.

Failing peers are never abandoned, because members may be switched off for days. The last few to disappear are
retried twice a minute, and the others less and less often.

A full book evicts from its most crowded address range, so a Sybil attacker mostly evicts its own
entries. Reconnect peers are a few long-lived outbound neighbours in different ranges. They are never evicted
and are dialled first after a restart, which defeats an eclipse attack that floods the book.
"""

import functools
import heapq
import ipaddress
import itertools
import random
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Annotated, Literal

import msgspec
import structlog
import trio
from msgspec import Meta

from gossamer.common.errors import AddressError
from gossamer.common.limits import Limits
from gossamer.gossip.address_ranges import most_diverse, range_of, ranges_of
from gossamer.gossip.disk import Disk
from gossamer.gossip.stored_file import INDENTED_JSON, StoredFile
from gossamer.p2p.circuits import split_circuit
from gossamer.p2p.identity.keys import public_key_of
from gossamer.p2p.libp2p.security.foreign_keys import id_bytes
from gossamer.p2p.transport import PeerId, PeerInfo

PATH = "peers.json"
BACKOFF_FIRST_S = 1.0
BACKOFF_MAX_S = 300.0
BACKOFF_PERMANENT_MAX_S = 20.0
"""The backoff limit for bootstrap and invite peers, which may be the only way into the swarm."""
MISSING_MAX, BACKOFF_MISSING_MAX_S = 16, 30.0
"""The backoff limit for the failing peers that were heard from last, however long ago that was."""
FAILURES_MAX, BACKOFF_GONE_MAX_S = 24, 3600.0
"""Any other peer that has failed this many times in a row, while others were reachable, is retried only hourly."""
REDIAL_DELAY_S = 60.0
"""The longest delay before redialling a peer after a graceful disconnect."""

AddressSource = Literal["bootstrap", "invite", "heartbeat", "hello", "exchange", "lan", "dht"]
_PERMANENT_SOURCES = ("bootstrap", "invite")
PERMANENT_SAVED_MAX = 8
"""This many peers stay permanent after a restart. Each new invite would otherwise add to them forever."""
RECONNECT_PEERS_MAX = 4
ADDRESS_CACHE_SIZE = 1 << 14
"""The same addresses arrive from every neighbour and in every heartbeat, so their validation is cached."""
_HOST_NAME = re.compile(r"(?!-)[A-Za-z0-9-]{1,63}(?<!-)(\.(?!-)[A-Za-z0-9-]{1,63}(?<!-))*")
_PORT = re.compile(r"[1-9][0-9]{0,4}")

log = structlog.get_logger()


@functools.lru_cache(maxsize=ADDRESS_CACHE_SIZE)
def check_address(text: str, *, chars_max: int) -> str:
    """Return ``text`` if it is a dialable ``/ip4|ip6|dns|dns4|dns6/HOST/tcp/PORT``. Raises AddressError otherwise.

    The address may be that of a relay, followed by ``/p2p/RELAY/p2p-circuit``. Unspecified and multicast
    hosts are rejected, and so are zones (``%eth0``), which are meaningless on other machines and may contain
    any character. Loopback and private hosts are accepted, because swarms also run on them.
    """
    why = "an address needs a reachable host and a TCP port"
    fix = "addresses look like /ip4/192.0.2.7/tcp/4100 or /dns/example.org/tcp/4100"
    if len(text) > chars_max:
        raise AddressError(
            f"an address of {len(text)} characters, the limit is {chars_max}", why=why, fix=fix
        )
    relay_address, relay = split_circuit(text) or (text, None)
    match relay_address.split("/"):
        case ["", family, host, "tcp", port] if _PORT.fullmatch(port) and int(port) < 1 << 16:
            if _is_host(family, host) and (relay is None or is_libp2p_id(relay)):
                return text
    raise AddressError(f"{text!r} is not an address that can be dialled", why=why, fix=fix)


def can_be_dialled(text: str, *, chars_max: int) -> bool:
    try:
        check_address(text, chars_max=chars_max)
    except AddressError:
        return False
    return True


def is_libp2p_id(text: str) -> bool:
    """Return whether ``text`` is a peer id of any key type. Public relays often have RSA keys."""
    try:
        id_bytes(PeerId(text))
    except ValueError:
        return False
    return text.isalnum()  # The decoder ignores trailing white space.


def _is_host(family: str, host: str) -> bool:
    if family in ("dns", "dns4", "dns6"):
        return len(host) <= 253 and _HOST_NAME.fullmatch(host) is not None
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return False
    if family != f"ip{address.version}" or "%" in host:
        return False
    return not address.is_unspecified and not address.is_multicast


def parse_peer_address(text: str, *, chars_max: int) -> tuple[PeerId, str]:
    """Split ``ADDRESS/p2p/PEER``, the form used in invites and bootstrap lists. Raises AddressError."""
    address, _, peer = text.rpartition("/p2p/")
    try:
        public_key_of(PeerId(peer))
    except ValueError as error:
        raise AddressError(
            f"{text!r} does not end in /p2p/ and a peer id",
            why="the id is needed to authenticate the peer",
            fix="copy the whole line; it looks like /ip4/192.0.2.7/tcp/4100/p2p/12D3Koo...",
        ) from error
    return PeerId(peer), check_address(address, chars_max=chars_max)


@dataclass(slots=True)
class _Entry:
    sources: dict[str, AddressSource] = field(default_factory=dict)
    """The latest source of each address, oldest address first."""
    last_added: tuple[AddressSource, tuple[str, ...]] | None = None
    failures: int = 0
    successes: int = 0
    retry_s: float = 0.0
    last_error: str = ""
    has_refused: bool = False
    """True if the last failure was a refusal, so the peer is where the book says."""
    permanent: bool = False
    """True once any address has come from a permanent source."""
    reached_at: str = ""
    """The address of the last successful dial."""
    heard: int = 0
    """Orders the entries by their last heartbeat or hello. Zero if there was none."""

    @property
    def pinned(self) -> list[str]:
        return [address for address, source in self.sources.items() if source in _PERMANENT_SOURCES]

    def trim(self, count: int, newest: Sequence[str]) -> None:
        """Keep ``count`` addresses. Pinned ones get only half of the places for certain, because the peer may move."""
        if len(self.sources) > count:
            ranked = (
                *self.pinned[: count // 2],
                self.reached_at,
                *newest,
                *self.pinned,
                *reversed(self.sources),
            )
            for address in [each for each in dict.fromkeys(ranked) if each in self.sources][count:]:
                del self.sources[address]

    @property
    def badness(self) -> tuple[int, int]:
        return self.failures, -self.successes


class _StoredPeer(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    peer: str
    addresses: Annotated[list[str], Meta(max_length=64)]
    successes: Annotated[int, Meta(ge=0)]
    reconnect_address: Annotated[str, Meta(max_length=256)] = msgspec.field(name="anchor", default="")
    """The dialled address if this is a reconnect peer, otherwise empty."""
    pinned: Annotated[list[str], Meta(max_length=64)] = []
    """The addresses that came from an invite or a bootstrap list."""
    reached_at: Annotated[str, Meta(max_length=256)] = ""


class AddressBook:
    def __init__(self, disk: Disk, *, local: PeerId, limits: Limits, rng: random.Random) -> None:
        self._disk = disk
        self._local = local
        self._limits = limits
        self._rng = rng
        self._entries: dict[PeerId, _Entry] = {}
        self._range_counts: Counter[str] = Counter()
        self._file = StoredFile(PATH, list[_StoredPeer], INDENTED_JSON, sync=False)
        self._saved: dict[PeerId, _StoredPeer] | None = None
        self._saving = trio.Lock()
        self._heard = itertools.count(1)
        self._initial_reconnect_peers: dict[PeerId, str] = {}
        """The reconnect peers that the previous incarnation saved."""
        self._reconnect_peers: dict[PeerId, str] = {}
        """The reconnect peers to save for the next incarnation."""

    def add(self, peer: PeerId, addresses: Iterable[str], source: AddressSource) -> bool:
        """Add the dialable addresses and return whether ``peer`` is new. A heartbeat or hello replaces old ones."""
        is_new = self._add(peer, addresses, source)
        if source in ("heartbeat", "hello") and (entry := self._entries.get(peer)) is not None:
            entry.heard = next(self._heard)
        return is_new

    def _add(self, peer: PeerId, addresses: Iterable[str], source: AddressSource) -> bool:
        entry = self._entries.get(peer)
        last_added = source, tuple(addresses)
        if entry is not None and entry.last_added == last_added:
            return False  # Every heartbeat repeats the same addresses.
        usable = [
            address
            for address in last_added[1]
            if can_be_dialled(address, chars_max=self._limits.address_chars_max)
        ][: self._limits.addresses_per_peer_max]
        if peer == self._local or not usable:
            return False
        known = entry is not None
        if entry is None:
            if not self._evict_for(usable, permanent=source in _PERMANENT_SOURCES):
                return False
            entry = self._entries[peer] = _Entry()
        ranges_before = ranges_of(entry.sources)
        entry.last_added = last_added
        entry.permanent = entry.permanent or source in _PERMANENT_SOURCES
        if source in ("heartbeat", "hello"):
            entry.sources = {
                address: old_source
                for address, old_source in entry.sources.items()
                if old_source in _PERMANENT_SOURCES or address in usable or address == entry.reached_at
            }
        for address in usable:
            if entry.sources.get(address) not in _PERMANENT_SOURCES:
                if address not in entry.sources:
                    entry.retry_s = 0.0  # A new address ends the backoff.
                entry.sources[address] = source
        entry.trim(self._limits.addresses_per_peer_max, usable)
        ranges = ranges_of(entry.sources)
        if ranges != ranges_before:
            self._range_counts.update(ranges)
            self._uncount_ranges(ranges_before)
        return not known

    def _uncount_ranges(self, ranges: Collection[str]) -> None:
        self._range_counts.subtract(ranges)
        for address_range in ranges:
            if not self._range_counts[address_range]:
                del self._range_counts[address_range]

    def _evict_for(self, newcomer: Iterable[str], *, permanent: bool) -> bool:
        """Return whether an entry with the addresses ``newcomer`` fits, evicting another entry if justified."""
        if len(self._entries) < self._limits.address_book_max:
            return True
        protected = self._initial_reconnect_peers.keys() | self._reconnect_peers.keys()
        worst = max(
            (peer for peer, entry in self._entries.items() if not entry.permanent and peer not in protected),
            key=lambda peer: (self._crowding(self._entries[peer].sources), self._entries[peer].badness),
            default=None,
        )
        if worst is None:
            return False
        entry = self._entries[worst]
        crowded = self._crowding(entry.sources) > self._crowding(newcomer) + 1
        if not crowded and entry.failures == 0 and not permanent:
            return False
        self._uncount_ranges(ranges_of(entry.sources))
        del self._entries[worst]
        return True

    def _crowding(self, addresses: Iterable[str]) -> int:
        return max(self._range_counts[range_of(address)] for address in addresses)

    def peers(self) -> list[PeerId]:
        return list(self._entries)

    def get(self, peer: PeerId) -> PeerInfo | None:
        """Return the addresses of ``peer``, newest first, or None if it is unknown."""
        entry = self._entries.get(peer)
        return PeerInfo(peer, tuple(reversed(entry.sources))) if entry is not None else None

    def due(
        self, count: int, *, exclude: Iterable[PeerId], now_s: float, outside: Collection[str] = ()
    ) -> list[PeerInfo]:
        """Return up to ``count`` peers to dial now: permanent peers, then reconnect peers, then the least failed.

        Ties are broken at random. ``outside`` leaves out all addresses in the given ranges, so a peer gains
        nothing by falsely claiming an address in another range.
        """
        if outside and self._range_counts.keys() <= set(outside):
            return []
        excluded = set(exclude)
        ready = [
            peer
            for peer, entry in self._entries.items()
            if peer not in excluded
            and entry.retry_s <= now_s
            and (not outside or any(range_of(address) not in outside for address in entry.sources))
        ]
        self._rng.shuffle(ready)
        ready.sort(key=self._dial_order)
        return [
            PeerInfo(
                info.peer, tuple(address for address in info.addresses if range_of(address) not in outside)
            )
            for info in map(self.get, ready[:count])
            if info is not None
        ]

    def any_due(self, *, exclude: Iterable[PeerId], now_s: float) -> PeerId | None:
        """Return a random peer that is not in backoff, regardless of its past failures."""
        excluded = set(exclude)
        ready = [p for p, entry in self._entries.items() if entry.retry_s <= now_s and p not in excluded]
        return self._rng.choice(ready) if ready else None

    def missing(self) -> list[PeerId]:
        """Return the unreachable peers that were heard from last."""
        failing = [peer for peer, entry in self._entries.items() if entry.failures and not entry.has_refused]
        return heapq.nlargest(MISSING_MAX, failing, key=lambda peer: self._entries[peer].heard)

    def overdue(self, peers: Iterable[PeerId], now_s: float) -> list[PeerId]:
        """Return those of the known ``peers`` whose backoff has ended, the longest waiting first."""
        retries = sorted((self._entries[peer].retry_s, peer) for peer in peers)
        return [peer for retry_s, peer in retries if retry_s <= now_s]

    def has_met(self, peer: PeerId) -> bool:
        """Return whether the known ``peer`` has ever completed a handshake for this run."""
        return self._entries[peer].successes > 0

    def has_met_any(self) -> bool:
        return any(map(self.has_met, self._entries))

    def _dial_order(self, peer: PeerId) -> tuple[bool, bool, int]:
        entry = self._entries[peer]
        return not entry.permanent, peer not in self._initial_reconnect_peers, entry.failures

    def record_handshake(self, peer: PeerId, addresses: Iterable[str], *, reached_at: str | None) -> None:
        """Record a completed handshake and the addresses that the peer announced in it.

        The address ``reached_at`` is kept even if it was not announced, because a peer behind NAT may not know it.
        """
        if reached_at is not None and (entry := self._entries.get(peer)) is not None:
            entry.reached_at = reached_at
        self.add(peer, addresses, "hello")
        self.succeeded(peer)

    def succeeded(self, peer: PeerId) -> None:
        """Record a successful dial or inbound handshake, and reset the backoff."""
        if (entry := self._entries.get(peer)) is not None:
            entry.successes += 1
            entry.failures = 0
            entry.retry_s = 0.0
            entry.last_error = ""

    def failed(self, peer: PeerId, error: str, now_s: float, *, long_backoff: bool = False) -> None:
        """Record a failed dial and back off. ``long_backoff`` is for a peer that is paused or in another run."""
        entry = self._entries.get(peer)
        if entry is None:
            return
        entry.failures += 1
        entry.last_error, entry.has_refused = error, long_backoff
        # Cap the exponent too, or 2.0 ** failures would eventually overflow.
        delay_s = min(BACKOFF_FIRST_S * 2.0 ** min(entry.failures - 1, 16), self._backoff_max_s(peer))
        if long_backoff:
            delay_s = BACKOFF_MAX_S
        entry.retry_s = now_s + delay_s * self._rng.uniform(0.5, 1.0)

    def _backoff_max_s(self, peer: PeerId) -> float:
        entry = self._entries[peer]
        if entry.permanent or peer in self._reconnect_peers:
            return BACKOFF_PERMANENT_MAX_S
        if peer in self.missing():
            return BACKOFF_MISSING_MAX_S
        is_online = any(other.successes and not other.failures for other in self._entries.values())
        return BACKOFF_GONE_MAX_S if is_online and entry.failures > FAILURES_MAX else BACKOFF_MAX_S

    def record_disconnect(self, peer: PeerId, now_s: float) -> None:
        """Delay redialling ``peer`` after a graceful disconnect, which means that one side has enough connections."""
        if (entry := self._entries.get(peer)) is not None:
            pause_s = BACKOFF_PERMANENT_MAX_S if entry.permanent else REDIAL_DELAY_S
            entry.retry_s = max(entry.retry_s, now_s + pause_s * self._rng.uniform(0.5, 1.0))

    def failing(self) -> list[tuple[PeerId, str]]:
        """Return the permanent peers whose last dial failed, with their errors, to explain why a node is isolated.

        If there are no permanent peers, return all peers, provided that all of them have failed.
        """
        permanent = {peer: entry for peer, entry in self._entries.items() if entry.permanent}
        considered = permanent or self._entries
        failed = [(peer, entry.last_error) for peer, entry in considered.items() if entry.failures]
        return failed if permanent or len(failed) == len(considered) else []

    def __len__(self) -> int:
        return len(self._entries)

    def update_reconnect_peers(self, stable_peers: Iterable[tuple[PeerId, str]]) -> None:
        """Choose the reconnect peers from long-lived outbound connections, given as (peer, address), oldest first.

        Previous reconnect peers fill the remaining places, so that a node that was offline for long can still
        return.
        """
        candidates = [*stable_peers, *self._reconnect_peers.items()]
        self._reconnect_peers = most_diverse(
            ((peer, address) for peer, address in candidates if peer in self._entries), RECONNECT_PEERS_MAX
        )

    async def load(self) -> None:
        """Load the saved peers. A damaged file is logged and ignored, because it contains only hints."""
        stored = await self._file.load(self._disk, warning="address book damaged, starting a new one") or []
        stored = stored[-self._limits.address_book_max :]
        permanent = [item.peer for item in stored if item.pinned][-PERMANENT_SAVED_MAX:]
        for item in stored:
            self._restore(item, is_permanent=item.peer in permanent)
        self._reconnect_peers = dict(self._initial_reconnect_peers)

    def _restore(self, item: _StoredPeer, *, is_permanent: bool) -> None:
        peer = PeerId(item.peer)
        given = self._entries[peer].pinned if peer in self._entries else []
        self.add(peer, [*given, *(each for each in item.addresses if each not in given)], "exchange")
        if (entry := self._entries.get(peer)) is None:
            return
        if is_permanent:
            self.add(peer, [each for each in item.pinned if each in entry.sources], "invite")
        entry.successes, entry.heard = item.successes, next(self._heard)
        entry.reached_at = item.reached_at or item.reconnect_address
        if (
            item.reconnect_address in entry.sources
            and len(self._initial_reconnect_peers) < RECONNECT_PEERS_MAX
        ):
            self._initial_reconnect_peers[peer] = item.reconnect_address

    async def save(self) -> None:
        """Write the peers in the order in which they were heard, if more than that has changed. Logs a failure."""
        async with self._saving:
            stored = {
                peer: _StoredPeer(
                    peer,
                    list(entry.sources),
                    entry.successes,
                    self._reconnect_peers.get(peer, ""),
                    entry.pinned,
                    entry.reached_at,
                )
                for peer, entry in sorted(self._entries.items(), key=lambda item: item[1].heard)
            }
            try:
                if stored != self._saved:
                    await self._file.write(self._disk, list(stored.values()))
                    self._saved = stored
            except OSError as error:
                log.warning("address book not saved", error=error.strerror)


SAVE_S = 10.0
SAVE_SCALE_PEERS = 100
"""Books with more peers than this are saved proportionally less often."""


async def save_periodically(
    book: AddressBook, stable_peers: Callable[[], Iterable[tuple[PeerId, str]]]
) -> None:
    """Save ``book`` periodically until cancelled. ``stable_peers()`` yields the candidates for reconnect peers."""
    while True:
        await trio.sleep(SAVE_S * max(1.0, len(book) / SAVE_SCALE_PEERS))
        book.update_reconnect_peers(stable_peers())
        await book.save()
