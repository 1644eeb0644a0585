"""Keeps a node reachable through public libp2p relays.

Relays are tried in this order: those that the node already uses to reach members, those in its invite, those of its
previous start (so that old invites stay valid), and those that a search of the public DHT finds.

Only a node started with ``--relays`` or ``--public`` searches the DHT. A node that joined through a public relay in its
invite uses the relays that members name, and reserves slots there: two friends with the same invite could not reach
each other otherwise. Any other node contacts no public relay, even if a member announces one.
"""

import contextlib
import random
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial

import msgspec
import structlog
import trio

from gossamer.common.errors import GossamerError
from gossamer.gossip.address_ranges import most_diverse
from gossamer.gossip.discovery.address_book import can_be_dialled
from gossamer.gossip.discovery.own_addresses import OwnAddresses
from gossamer.gossip.discovery.public.bootstrap import IF_SILENT, known_public_nodes, resolve_bootstrap_peers
from gossamer.gossip.discovery.public.dht_client import PublicDhtClient, is_global_address
from gossamer.gossip.disk import Disk
from gossamer.gossip.stored_file import JSON, StoredFile
from gossamer.p2p.circuits import circuit_address, split_circuit
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.libp2p.protocols.binary_addresses import PACKED_BYTES_MAX
from gossamer.p2p.libp2p.protocols.kad_messages import content_key
from gossamer.p2p.libp2p.relay.messages import HOP_PROTOCOL
from gossamer.p2p.libp2p.tcp.listening import host_and_port
from gossamer.p2p.libp2p.tcp.metered import Meter
from gossamer.p2p.libp2p.transport import Libp2pTransport, open_public_transport
from gossamer.p2p.transport import PeerId, PeerInfo

SOURCE = "public relays"
"""The name under which ``OwnAddresses`` and ``invite`` refer to this source of addresses."""
PATH = "relays.json"
RELAYS_WANTED = 2
POLL_S = 0.5
SEARCH_S = 10.0
"""Any DHT nodes will do, so the lookup need not converge."""
RETRY_S_MIN, RETRY_S_MAX = 5.0, 600.0
"""The backoff before retrying a relay or a search. It doubles with each failure."""
RECONNECT_S_MAX = 30.0
"""The limit of that backoff while the node has no relay or no DHT node answers, as during an outage."""
OPEN_A_PORT = (
    "forward a TCP port to one member, add a member that has a public address (gossamer join 'INVITE'"
    " --bootstrap-only), or put all members into one overlay network such as Tailscale"
)

log = structlog.get_logger()


class SavedRelays(msgspec.Struct, frozen=True):
    run: bytes
    bootstrap: list[str]
    """The DHT in which the relays were found; empty if they came from an invite. They are reused only on a match."""
    circuits: list[str]


@dataclass(slots=True)
class Backoff:
    not_before_s: float = 0.0
    pause_s: float = 0.0

    @property
    def due(self) -> bool:
        return trio.current_time() >= self.not_before_s

    def failed(self, *, is_urgent: bool) -> None:
        self.pause_s = min(max(2 * self.pause_s, RETRY_S_MIN), RECONNECT_S_MAX if is_urgent else RETRY_S_MAX)
        self.not_before_s = trio.current_time() + self.pause_s


async def find_relays(
    dht_peers: Sequence[str], rng: random.Random, meter: Meter, client: PublicDhtClient
) -> list[PeerInfo] | None:
    """Find DHT nodes near a random key that offer to relay, with one address each. Uses a throwaway identity.

    Return None if no DHT node answers.
    """
    relays: list[tuple[PeerId, str]] = []

    async def check(node: PeerInfo) -> None:
        with contextlib.suppress(GossamerError):
            if HOP_PROTOCOL in (await public_transport.identify.ask(node.peer)).protocols:
                # Prefer IPv4: every home network has it, and hole punching needs both peers in one address family.
                addresses = (public_transport.dialled(node.peer) or node.addresses[0], *node.addresses)
                relays.append((node.peer, max(addresses, key=lambda address: address.startswith("/ip4/"))))

    async with open_public_transport(Identity.generate(), meter=meter) as public_transport:
        known, key = await resolve_bootstrap_peers(dht_peers), content_key(rng.randbytes(32))
        nodes = await client.find(public_transport, known, key, lambda provider: None, timeout_s=SEARCH_S)
        async with trio.open_nursery() as nursery:
            for node in nodes:
                nursery.start_soon(check, node)
    if not nodes:
        return None
    # The fastest to answer, which are probably near, come first.
    return [PeerInfo(peer, (address,)) for peer, address in most_diverse(relays, len(relays)).items()]


def relays_in(addresses: Iterable[str]) -> list[PeerInfo]:
    circuits = (
        split_circuit(address) for address in addresses if can_be_dialled(address, chars_max=PACKED_BYTES_MAX)
    )
    return [PeerInfo(circuit[1], (circuit[0],)) for circuit in dict.fromkeys(circuits) if circuit is not None]


class PublicRelays:
    """Holds this node's reservations at public relays.

    ``dht_peers`` are the bootstrap peers of the public DHT, or empty if it must not be contacted. ``invited``
    are the relays in the invite. ``manual`` are relays that the user named with ``--listen``, which already
    have reservations.
    """

    def __init__(
        self,
        transport: Libp2pTransport,
        addresses: OwnAddresses,
        *,
        run: bytes,
        disk: Disk,
        rng: random.Random,
        dht_peers: Sequence[str],
        invited: Sequence[PeerInfo] = (),
        manual: Sequence[PeerInfo] = (),
    ) -> None:
        self.needed: Callable[[], bool] = lambda: True
        """While this returns False, no slots are held."""
        self.is_member: Callable[[PeerId], bool] = lambda peer: False
        self.known_nodes = known_public_nodes(disk, dht_peers)
        self._run = run
        self._transport = transport
        self._access = transport.relay_access
        self._addresses = addresses
        self._disk = disk
        self._file = StoredFile(PATH, SavedRelays, JSON)
        self._rng = rng
        self._dht_peers = list(dht_peers)
        self._invited = invited
        self._excluded = {relay.peer for relay in manual}
        self._candidates: list[PeerInfo] = []
        """Relays that were found, and have not been tried yet."""
        self._tasks: dict[PeerId, trio.CancelScope] = {}
        self._circuits: dict[PeerId, str] = {}
        self._saved: list[str] = []
        self._retries: dict[PeerId, Backoff] = {}
        self._search = Backoff()
        self._none_found = False
        self._is_dht_silent = False
        self._members: set[PeerInfo] = set()
        self._on_member: Callable[[PeerInfo], None] = lambda info: None
        if dht_peers:
            addresses.pending.add(SOURCE)

    def may_contact(self, relay: PeerId) -> bool:
        """Return whether the user has enabled public relays or named this relay, or the relay is a member."""
        if self._dht_peers or self._saved or self._access.public_relays:
            return True
        named = relay in self._excluded or any(relay == invited.peer for invited in self._invited)
        return named or self.is_member(relay)

    def on_member(self, callback: Callable[[PeerInfo], None]) -> None:
        """Call ``callback`` for each bootstrap peer found to be a Gossamer node, including those found earlier."""
        self._on_member = callback
        for info in self._members:
            callback(info)

    def _add_member(self, info: PeerInfo) -> None:
        self._members.add(info)
        self._on_member(info)

    def problem(self) -> str:
        """Explain why this node is unreachable. Return an empty string if it is reachable or still searching."""
        reachable = self._transport.peers() or any(map(is_global_address, self._transport.local.addresses))
        if reachable or not self._none_found:
            return ""
        if self._is_dht_silent:
            return (
                "no public relay was found, because no node of the public DHT answers. Only the local network can"
                f" reach this node. The search continues; {'; '.join(IF_SILENT)}"
            )
        return (
            "no public relay was found yet, so only the local network can reach this node. The search continues; to do"
            f" without relays, {OPEN_A_PORT}"
        )

    async def run(self) -> None:
        await self._load()
        async with trio.open_nursery() as nursery:
            while True:
                if self.needed():
                    await self._fill(nursery)
                else:
                    self._addresses.pending.discard(SOURCE)
                    for task in self._tasks.values():
                        task.cancel()
                await self._save()
                await trio.sleep(POLL_S)

    async def _fill(self, nursery: trio.Nursery) -> None:
        while len(self._tasks) < RELAYS_WANTED and (relay := self._next_candidate()) is not None:
            self._tasks[relay.peer] = trio.CancelScope()
            nursery.start_soon(self._hold, relay)
        if len(self._tasks) == RELAYS_WANTED or not self._dht_peers:
            return
        if self._search.due:
            await self._search_dht()
            if self._candidates:
                return
        if not self._tasks and not self._none_found:
            self._none_found = True
            report = log.warning if self.problem() else log.info
            fix = "; ".join(IF_SILENT) if self._is_dht_silent else OPEN_A_PORT
            report("no public relay was found; the search continues", bootstrap=self._dht_peers[:3], fix=fix)
        if len(self._tasks) == len(self._circuits):
            self._addresses.pending.discard(SOURCE)

    async def _search_dht(self) -> None:
        client = PublicDhtClient(self._add_member, self.known_nodes)
        found = await find_relays(self._dht_peers, self._rng, self._transport.meter, client)
        if self._is_dht_silent and found is not None:
            self._retries.clear()  # An outage has ended. Members know only the earlier relays, so try those first.
        self._candidates, self._is_dht_silent = found or [], found is None
        self._search.failed(is_urgent=self._is_dht_silent)  # The backoff is reset once both slots are held.

    def _next_candidate(self) -> PeerInfo | None:
        used = [relay for relay in self._access.public_relays if relay.peer not in self._excluded]
        known = [*used, *self._invited] if used else []
        known += relays_in(self._saved)
        self._retries = {relay.peer: self._retries.get(relay.peer) or Backoff() for relay in known}
        due = [relay for relay in known if self._is_free(relay) and self._retries[relay.peer].due]
        self._candidates = [
            relay for relay in self._candidates if self._is_free(relay) and relay.peer not in self._retries
        ]
        for relay in due:
            if not self._retries[relay.peer].pause_s:
                return relay
        return self._candidates.pop(0) if self._candidates else next(iter(due), None)

    def _is_free(self, relay: PeerInfo) -> bool:
        return relay.peer not in self._tasks and relay.peer not in self._excluded

    async def _hold(self, relay: PeerInfo) -> None:
        started_s = trio.current_time()
        try:
            with self._tasks[relay.peer]:
                await self._reserve(relay)
        except (GossamerError, OSError, trio.TooSlowError) as error:
            self._report_failure(relay, error)
            retry = self._retries.setdefault(relay.peer, Backoff())
            if trio.current_time() - started_s > RETRY_S_MAX:
                # Invites name this relay, and our own link may have been at fault, so retry once immediately.
                retry.pause_s = 0.0
            else:
                retry.failed(is_urgent=not self._circuits)
        finally:
            del self._tasks[relay.peer]
            if self._circuits.pop(relay.peer, None) is not None:
                self._announce()

    async def _reserve(self, relay: PeerInfo) -> None:
        """Hold a slot until it fails. Return only if the relay is a member, which ``reachability`` handles."""
        public = self._access.public
        with trio.fail_after(SEARCH_S):
            if relay not in self._invited:
                await self._access.connect_public(relay)
            elif await self._access.connect(relay) is not public:
                self._excluded.add(relay.peer)
                return
        observed = await public.observed_by(relay.peer)
        await public.hold_reservation(relay.peer, partial(self._on_reserved, relay, observed))

    def _on_reserved(self, relay: PeerInfo, observed: str | None) -> None:
        log.info("reachable through a public relay", relay=relay.addresses[0])
        self._circuits[relay.peer] = circuit_address(relay.addresses[0], relay.peer)
        self._none_found = False
        self._announce()
        if observed is not None and can_be_dialled(observed, chars_max=PACKED_BYTES_MAX):
            self._addresses.observe(relay.peer, host_and_port(observed)[0])
        if len(self._circuits) == RELAYS_WANTED:
            self._search = Backoff(trio.current_time() + RETRY_S_MIN)
            self._addresses.pending.discard(SOURCE)

    def _report_failure(self, relay: PeerInfo, error: Exception) -> None:
        reason = error.what if isinstance(error, GossamerError) else str(error) or "no answer in time"
        if relay.peer not in self._circuits:
            log.debug("no slot at a public relay", relay=relay.addresses[0], reason=reason)
            return
        remedy = (
            "looking for another; if friends cannot join, send them a new invite: gossamer invite"
            if self._dht_peers
            else "retrying; to let this node look for others, start it with --relays"
        )
        log.warning(f"lost a public relay; {remedy}", relay=relay.addresses[0], reason=reason)

    def _announce(self) -> None:
        self._addresses.set_circuits(SOURCE, list(self._circuits.values()))

    async def _load(self) -> None:
        # Without a usable file, the node searches.
        with contextlib.suppress(OSError, GossamerError):
            saved = await self._file.read(self._disk)
            if (saved.run, saved.bootstrap) == (self._run, self._dht_peers):
                self._saved = saved.circuits[:RELAYS_WANTED]

    async def _save(self) -> None:
        circuits = sorted(self._circuits.values())
        if not set(circuits) <= set(self._saved):
            self._saved = circuits
            try:
                await self._file.write(self._disk, SavedRelays(self._run, self._dht_peers, circuits))
            except (OSError, GossamerError) as error:
                log.warning("relays not saved, so a restart may invalidate invites", error=str(error))
