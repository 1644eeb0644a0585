"""Contact: a peer's networking in one run's swarm, shared by members and rendezvous peers.

It builds and connects the components for discovery and gossip: reputation, registers, member table, address
book, connections, reachability, anti-entropy, DHT and adverts. It announces only its addresses and, if
configured, an advert of the run. It publishes no heartbeat, because a heartbeat makes a peer a member;
``node.node`` does that.
"""

import random
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Protocol

import structlog
import trio

from gossamer.common.errors import GossamerError
from gossamer.common.limits import Limits
from gossamer.gossip.address_ranges import best_public_address, scope_of
from gossamer.gossip.discovery.address_book import AddressBook, parse_peer_address
from gossamer.gossip.discovery.advert_table import ADVERT_LIFETIME_S
from gossamer.gossip.discovery.adverts import AdvertExchange
from gossamer.gossip.discovery.connection_manager import ConnectionManager
from gossamer.gossip.discovery.dht.client import SEEDS_MAX, DhtClient
from gossamer.gossip.discovery.dht.known_nodes import KnownNodes
from gossamer.gossip.discovery.dht.routing_table import KEY_BYTES, run_key
from gossamer.gossip.discovery.dht.service import DhtService
from gossamer.gossip.discovery.own_addresses import OwnAddresses
from gossamer.gossip.discovery.reachability import Reachability
from gossamer.gossip.discovery.transient_connections import INBOUND_TRANSIENT_MAX
from gossamer.gossip.disk import Disk
from gossamer.gossip.membership.anti_entropy import AntiEntropy
from gossamer.gossip.membership.duplicate_key import DuplicateKeyDetector
from gossamer.gossip.membership.members import MemberTable
from gossamer.gossip.membership.messages import Heartbeat
from gossamer.gossip.membership.register_table import RegisterTable
from gossamer.gossip.membership.swarm import Swarm
from gossamer.gossip.messages import GossipMessage
from gossamer.gossip.reputation import PeerReputation
from gossamer.gossip.stewards.stewardship import Stewardship
from gossamer.node.home.traffic_count import Allowance, DayTraffic
from gossamer.node.peers.heartbeat_fields import is_allowed_in
from gossamer.node.rules.following import decided_plan, later_run, no_decisions, with_length_of
from gossamer.node.rules.plans import first_plan
from gossamer.node.runtime import ContactOptions
from gossamer.p2p.circuits import split_circuit
from gossamer.p2p.identity.advert import ABOUT_CHARS_MAX, ADDRESSES_MAX, Advert, AdvertClaim, sign_advert
from gossamer.p2p.identity.keys import Signer
from gossamer.p2p.transport import PeerDown, PeerEvent, PeerId, PeerInfo, PeerUp, Transport
from gossamer.training.spec.run_spec import RunSpec, canonical_bytes, first_run_id, run_bytes, run_id

OUT_OF_REACH_S = 30.0
"""Report a problem after this long without a connection to any member that is known to be alive."""
OWN_ADVERTISED_MAX = 4
"""Leaves half of an advert's addresses to other members."""

HeartbeatHandler = Callable[[PeerId, Heartbeat], None]

log = structlog.get_logger()


class LocalPeer(Protocol):
    """The owner of a contact, which a daemon runs: a node or a rendezvous."""

    contact: Contact

    async def run(self) -> None:
        """Run until ``stop`` is called."""

    def stop(self) -> None: ...

    @property
    def is_stopping(self) -> bool: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class Membership:
    """The parts of a contact that only a member needs. The defaults suit a rendezvous."""

    incarnation: int = 0
    pace: float = 1.0
    """The factor by which heartbeats and anti-entropy are slowed down."""
    say_goodbye: Callable[[], Awaitable[None]] | None = None
    """Awaited before a pause disconnects the neighbours."""
    on_resume: Callable[[], None] = lambda: None


class Contact:
    def __init__(
        self,
        *,
        transport: Transport,
        disk: Disk,
        signer: Signer,
        rng: random.Random,
        options: ContactOptions,
        spec: RunSpec,
        wall_time_s: Callable[[], float],
        membership: Membership | None = None,
    ) -> None:
        """Raises GossamerError if the options ask to advertise a private swarm."""
        self.spec = spec
        """The plan in force, as far as it is known."""
        self.on_plan: Callable[[], None] = lambda: None
        self._membership = membership or Membership()
        incarnation, pace = self._membership.incarnation, self._membership.pace
        self.run_id, self.first_run_id = run_id(spec), first_run_id(spec)
        self.is_following = False
        """True if its owner stops only to enter the run that a ``ChangePlan`` has founded."""
        self.limits = limits = options.limits
        self.local = signer.peer
        self.signer = signer
        self.transport = transport
        self.reputation = PeerReputation(options.allowed and options.allowed | {signer.peer})
        self.swarm_key = options.swarm_key
        self._about = options.advertise
        if self._about:
            self._check_open()
        self.registers = RegisterTable(
            signer=signer,
            run=self.run_id,
            incarnation=incarnation,
            limits=limits,
            is_allowed=partial(is_allowed_in, spec),
        )
        self.members = MemberTable(local=self.local, pace=pace)
        self.book = AddressBook(disk, local=self.local, limits=limits, rng=rng)
        self.swarm = Swarm(
            transport=transport,
            signer=signer,
            run=self.run_id,
            reputation=self.reputation,
            members=self.members,
            limits=limits,
            rng=rng,
        )
        self.stewardship = Stewardship(self.swarm, disk, no_decisions(spec), wall_time_s=wall_time_s)
        self.stewardship.on_plan = self._use_plan
        self.swarm.is_steward = self.registers.is_steward = lambda peer: (
            peer in self.stewardship.known.stewards
        )
        self.connections = ConnectionManager(
            self.swarm,
            book=self.book,
            registers=self.registers,
            spec=run_bytes(spec),
            agent=options.agent,
            bootstrap=options.bootstrap,
            inbound_transient_max=INBOUND_TRANSIENT_MAX if options.dht else 0,
            capacity=capacity_of(spec, limits),
            first_spec=canonical_bytes(first_plan(spec)) * (self.first_run_id != self.run_id),
            on_other_plan=self.stewardship.exchange,
        )
        self.reachability = Reachability(self.swarm, connections=self.connections, book=self.book)
        self.anti_entropy = AntiEntropy(self.swarm, self.registers, pace=pace)
        self._bootstrap = parse_bootstrap(options.bootstrap, limits)
        named = [each for info in self._bootstrap if info.peer == self.local for each in info.addresses]
        self.duplicate_key = DuplicateKeyDetector(transport, named)
        self.registers.on_conflict(self.duplicate_key.record_conflict)
        self.dht = self._build_dht(disk, wall_time_s) if options.dht else None
        if self.dht is not None:
            self.reachability.on_change(self.dht.addresses_changed)
        self.adverts = self._build_adverts(wall_time_s) if options.dht or options.advertise else None
        self.began_s = trio.current_time()
        self._in_touch_s = self.began_s
        """When a member last connected or disconnected."""
        self.today = self.month = DayTraffic()
        """The home's traffic, including earlier processes. ``node.daemon.network.budget_keeper`` updates it."""
        self.allowances: Sequence[Allowance] = ()
        """One for each traffic limit that is set."""

    async def load(self) -> None:
        await self.book.load()
        await self.stewardship.load()

    def _use_plan(self) -> None:
        """The schedule follows the decision at once, because a record may name it before its spec has arrived."""
        known = self.stewardship.known
        assert known.plan
        if (plan := decided_plan(self.spec, known) or with_length_of(self.spec, known.plan)) is not self.spec:
            self.spec = plan
            self.on_plan()

    def follow_run(self, owner: LocalPeer) -> None:
        """Stop ``owner`` if a ``ChangePlan`` is stored, now or later."""
        self.stewardship.on_saved = partial(self.follow_run, owner)
        if later_run(self.spec, self.stewardship.saved) and not owner.is_stopping:
            log.info("the plan has changed, so this node moves to the next run", brief=True)
            owner.stop()
            self.is_following = True

    async def pause(self, why: str) -> None:
        """Leave the swarm gracefully and stay disconnected until ``resume``. ``why`` is shown to the user."""
        self.connections.pause(why)
        if self._membership.say_goodbye is not None and self.connections.neighbours:
            await self._membership.say_goodbye()
        await self.connections.disconnect_all("resting")

    def resume(self) -> None:
        """Rejoin the swarm after a pause, as a machine does when it wakes from sleep."""
        self.connections.resume()
        self._membership.on_resume()

    def problems(self, *, needs_members: bool = True) -> list[str]:
        """Return the current problems as user-facing text, most serious first.

        Being out of touch is a problem only if the node ``needs_members``. After a run, members simply stop.
        """
        if self.reputation.pause_reason:
            return [self.reputation.pause_reason]
        problems = [self.duplicate_key.problem]
        if needs_members:
            problems += [self.connections.problem, self._out_of_reach_problem()]
        return [problem for problem in problems if problem]

    def _out_of_reach_problem(self) -> str:
        now_s = trio.current_time()
        alive = set(self.members.alive(now_s))
        if not alive or alive & self.transport.peers() or now_s - self._in_touch_s < OUT_OF_REACH_S:
            return ""
        return (
            f"{len(alive)} other members are up, but this node is connected with none of them: neither side can dial"
            " the other. To find out why, run: gossamer doctor"
        )

    def current_problem(self) -> str:
        return next(iter(self.problems()), "")

    def refusals(self) -> dict[str, int]:
        """Return rejection counts by reason, from both the transport and the reputation table."""
        return dict(self.reputation.refusals + Counter(self.transport.traffic().connections_refused))

    @property
    def own_addresses(self) -> OwnAddresses:
        return self.reachability.addresses

    def known_addresses(self) -> list[str]:
        """Return full addresses for invites and adverts: our public ones (or our best), and one per neighbour."""
        ranked = self.own_addresses.ranked()
        own = [each for each in ranked if scope_of(each) in ("anyone", "ipv6")][
            :OWN_ADVERTISED_MAX
        ] or ranked[:1]
        near = (self.book.get(peer) for peer in self.connections.neighbours)
        return [
            *(f"{address}/p2p/{self.local}" for address in own),
            *(f"{self._best_address_of(each)}/p2p/{each.peer}" for each in near if each and each.addresses),
        ]

    def _best_address_of(self, neighbour: PeerInfo) -> str:
        """Prefer a public address that we have dialled, or a relay circuit. Other addresses may be guesses."""
        dialled = self.transport.dialled(neighbour.peer)
        addresses = neighbour.addresses
        safe = [each for each in addresses if each == dialled or split_circuit(each) is not None]
        return best_public_address([each for each in safe if scope_of(each) == "anyone"] or addresses)

    def advert(self, about: str, expires_unix_s: int) -> Advert:
        """Return a signed advert of the run. Raises GossamerError in a private swarm."""
        self._check_open()
        claim = AdvertClaim(
            name=self.spec.name,
            about=about,
            run=self.first_run_id.hex(),
            parameters=getattr(self.spec.model, "parameters", 0),
            addresses=self.known_addresses()[:ADDRESSES_MAX],
            expires_unix_s=expires_unix_s,
        )
        return sign_advert(self.signer, claim)

    def advertise_as_finished(self) -> None:
        """Mark the advert's description."""
        if self._about and self.adverts is not None:
            self._about = f"(finished) {self._about}"[:ABOUT_CHARS_MAX]
            self.adverts.renew()

    def _check_open(self) -> None:
        if self.swarm_key is not None:
            raise GossamerError(
                "this swarm is private",
                why="adverts are public, but peers cannot connect without the swarm key",
                fix=[
                    "use invites instead: gossamer invite",
                    "or start a run that anyone may join, with --public or --no-private",
                ],
            )

    def start(
        self, nursery: trio.Nursery, on_heartbeat: HeartbeatHandler = lambda author, beat: None
    ) -> None:
        """Start the networking tasks. Call this after ``load``, and after publishing our own registers.

        ``on_heartbeat`` receives the newest heartbeat of each other member, after the member table has.
        """
        self.registers.on_change(partial(self._on_register_change, on_heartbeat))
        nursery.start_soon(self.connections.run)
        nursery.start_soon(self.reachability.run)
        nursery.start_soon(self.anti_entropy.run)
        nursery.start_soon(self.stewardship.run)
        nursery.start_soon(self._follow_connections, self.transport.peer_events())
        if self.duplicate_key.named:
            nursery.start_soon(self.duplicate_key.probe_addresses)
        if self.dht is not None:
            nursery.start_soon(self.dht.run)
        if self.adverts is not None:
            nursery.start_soon(self.adverts.run)

    def _build_dht(self, disk: Disk, wall_time_s: Callable[[], float]) -> DhtService:
        search = DhtClient(
            transport=self.transport,
            transient=self.connections.transient,
            signer=self.signer,
            reputation=self.reputation,
            limits=self.limits,
            wall_time_s=wall_time_s,
            seeds=self._dht_seeds,
            known=KnownNodes(disk),
            addresses=lambda: self.transport.local.addresses[: self.limits.addresses_per_peer_max],
        )
        return DhtService(
            self.swarm,
            client=search,
            wall_time_s=wall_time_s,
            key=run_key(self.first_run_id),
            hint=partial(self.connections.add_hint, source="dht"),
            is_searching=self.connections.is_searching,
        )

    def _dht_seeds(self) -> Iterator[PeerInfo]:
        """Yield DHT bootstrap candidates, which may belong to any run. At least one is needed to join the DHT."""
        yield from self._bootstrap
        for peer in self.connections.neighbours:
            if (info := self.book.get(peer)) is not None:
                yield info
        yield from self.book.due(SEEDS_MAX, exclude=(), now_s=trio.current_time())

    def _build_adverts(self, wall_time_s: Callable[[], float]) -> AdvertExchange:
        def own() -> Advert | None:
            if not self._about or not self.known_addresses():
                return None
            return self.advert(self._about, int(wall_time_s()) + ADVERT_LIFETIME_S)

        def known() -> list[PeerInfo]:
            near = [self.book.get(peer) or PeerInfo(peer, ()) for peer in self.connections.neighbours]
            return near + (
                self.dht.client.table.closest(self.swarm.rng.randbytes(KEY_BYTES)) if self.dht else []
            )

        return AdvertExchange(
            self.swarm,
            transient=self.connections.transient,
            wall_time_s=wall_time_s,
            own=own,
            known=known,
        )

    def _on_register_change(
        self, on_heartbeat: HeartbeatHandler, author: PeerId, kind: str, body: GossipMessage | None
    ) -> None:
        if kind != "heartbeat" or author == self.local:
            return
        register = self.registers.get(author, kind)
        if isinstance(body, Heartbeat) and register is not None:
            self.members.record_heartbeat(author, body, trio.current_time(), sent_s=register.sequence / 1000)
            on_heartbeat(author, body)
        else:
            self.members.forget(author)

    async def _follow_connections(self, events: trio.MemoryReceiveChannel[PeerEvent]) -> None:
        async for event in events:
            match event:
                case PeerUp(peer=peer):
                    self.members.connected(peer)
                case PeerDown(peer=peer, broken=True):
                    self.members.disconnected(peer)
            now_s = trio.current_time()
            if self.members.get(event.peer, now_s) is not None:
                self._in_touch_s = now_s


def capacity_of(spec: RunSpec, limits: Limits) -> int:
    """Return the number of live members at which a swarm refuses newcomers."""
    return limits.members_max if spec.one_byte else limits.merging_members_max


def parse_bootstrap(bootstrap: Sequence[str], limits: Limits) -> list[PeerInfo]:
    """Parse ``ADDRESS/p2p/PEER`` strings into one ``PeerInfo`` per peer. Raises AddressError."""
    addresses: dict[PeerId, list[str]] = {}
    for text in dict.fromkeys(bootstrap):
        peer, address = parse_peer_address(text, chars_max=limits.address_chars_max)
        addresses.setdefault(peer, []).append(address)
    return [PeerInfo(peer, tuple(each)) for peer, each in addresses.items()]
