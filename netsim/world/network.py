"""A simulated Transport whose latency, bandwidth, network partitions and crashes a scenario controls.

Under ``netsim.world.determinism``, the given RNG determines all behaviour. A scenario sets the outcome of
NAT traversal. Handshakes, bugs in the real library and Python's CPU cost are not modelled. Loss and reordering do not
exist above TCP, so a bad link is a slow one, and a network partition is a silence that ends connections after
``Limits.peer_silence_s``.
"""

import contextlib
import dataclasses
import math
import random
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Sequence

import trio

from gossamer.common.background import open_service_nursery
from gossamer.common.errors import NotAllowed, PeerUnreachable, ProtocolUnsupported, SwarmKeyMismatch
from gossamer.common.limits import DEFAULT_LIMITS, Limits
from gossamer.netsim.world.circuits import Circuit, MemberCircuit, PublicCircuits, Route
from gossamer.netsim.world.connection import Endpoint, NetworkState
from gossamer.netsim.world.links import (
    AccessLink,
    AccessLinks,
    Cut,
    LinkModel,
    PartOf,
    address_of,
    timeout_reason,
)
from gossamer.p2p.connection_gater import ConnectionGater
from gossamer.p2p.flow import FlowStream
from gossamer.p2p.identity.swarm_key import SwarmKey
from gossamer.p2p.libp2p.tcp.metered import Meter
from gossamer.p2p.peer_events import PeerEvents
from gossamer.p2p.streams.protocols import ProtocolRouter
from gossamer.p2p.transport import PeerEvent, PeerId, PeerInfo, ProtocolName, StreamHandler, Traffic

__all__ = ["LinkModel", "Route", "SimHost", "SimNetwork", "address_of", "open_sim_network"]


HOME_LINK = LinkModel()


@contextlib.asynccontextmanager
async def open_sim_network(
    rng: random.Random, *, link: LinkModel = HOME_LINK, limits: Limits = DEFAULT_LIMITS
) -> AsyncIterator[SimNetwork]:
    """Open a network on the current SimClock. ``link`` is the default model for every pair of hosts."""
    network = SimNetwork(rng, link, limits)
    try:
        yield network
    finally:
        network.close()


class SimNetwork(NetworkState):
    """All hosts and links, with the methods that scenarios use to inject network faults."""

    def __init__(self, rng: random.Random, link: LinkModel, limits: Limits) -> None:
        super().__init__(rng, limits)
        self.hosts: dict[PeerId, SimHost] = {}
        self.connections_broken = 0
        self.undiallable: set[PeerId] = set()
        """Hosts that can dial out but cannot be dialled, as behind most NATs."""
        self.swarm_keys: dict[PeerId, SwarmKey] = {}
        """The keys of hosts in private swarms. Two hosts can connect if their keys are equal or neither has one."""
        self.allowed: dict[PeerId, Collection[PeerId]] = {}
        """The allow-lists of hosts that have one, read when a host starts."""
        self.addresses: dict[PeerId, str] = {}
        """Addresses to use instead of ``address_of(peer)``."""
        self.breaks_per_s = 0.0
        """The rate at which each connection breaks spontaneously. Applies to new connections only."""
        self._default_link = link
        self._link_of: Callable[[PeerId, PeerId], LinkModel] | None = None
        self._links: dict[tuple[PeerId, PeerId], LinkModel] = {}
        self._routes: dict[frozenset[PeerId], Route] = {}
        self._access_links: dict[PeerId, AccessLinks] = {}
        self._numbers: dict[PeerId, int] = {}
        self._closed = False

    def close(self) -> None:
        """Cancel the actions scheduled with ``after``."""
        self._closed = True

    @contextlib.asynccontextmanager
    async def open_host(self, peer: PeerId) -> AsyncIterator[SimHost]:
        """Provide the transport of ``peer`` for the duration of the block. A crash cancels the block.

        Leaving the block closes all connections cleanly. The same peer may be opened again afterwards.
        """
        assert peer not in self.hosts, f"{peer} is up already"
        async with open_service_nursery() as nursery:
            host = self.hosts[peer] = SimHost(
                self, peer, nursery, self._number(peer), self._access_links_of(peer)
            )
            try:
                yield host
            finally:
                host.stop(broken=False)

    def set_link(self, source: PeerId, target: PeerId, model: LinkModel) -> None:
        """Set the link model from ``source`` to ``target`` for all future frames."""
        self._links[source, target] = model
        if (host := self.hosts.get(source)) and (side := host.endpoint(target)):
            side.link = self.link(source, target, relayed=side.circuit is not None)

    def set_route(self, one: PeerId, other: PeerId, route: Route) -> None:
        """Set how two hosts can connect, even while they are off. A worse route breaks their connection."""
        self._routes[frozenset((one, other))] = route
        side = host.endpoint(other) if (host := self.hosts.get(one)) else None
        if side is not None and route is not Route.DIRECT and not isinstance(side.circuit, MemberCircuit):
            self.break_connection(side)

    def route(self, one: PeerId, other: PeerId) -> Route:
        return self._routes.get(frozenset((one, other)), Route.DIRECT)

    def draw_links(self, link_of: Callable[[PeerId, PeerId], LinkModel]) -> None:
        self._link_of = link_of

    def set_bandwidth(
        self, peer: PeerId, *, up_bytes_per_s: float | None = None, down_bytes_per_s: float | None = None
    ) -> None:
        """Set a machine's total uplink and downlink bandwidth, even while it is off. None leaves a value unchanged."""
        links = self._access_links_of(peer)
        if up_bytes_per_s is not None:
            links.up.bytes_per_s = up_bytes_per_s
        if down_bytes_per_s is not None:
            links.down.bytes_per_s = down_bytes_per_s

    def cut(self, left: Collection[PeerId], right: Collection[PeerId], *, one_way: bool = False) -> Cut:
        """Hold all frames from ``left`` to ``right``, and back unless ``one_way``, until the cut is healed."""
        parts = dict.fromkeys(left, 0) | dict.fromkeys(right, 1)
        return self.split(parts.get, one_way=one_way)

    def split(self, part_of: PartOf, *, one_way: bool = False) -> Cut:
        """Hold all frames between sides (with ``one_way``, only those to a later side) until the cut is healed.

        Connections across the cut time out after ``peer_silence_s``, even if it is one-way, because pings fail.
        """
        cut = Cut(part_of, one_way)
        self.cuts.active.append(cut)
        self.after(self.limits.peer_silence_s, self._expire, cut)
        return cut

    def heal(self, cuts: Iterable[Cut] | None = None) -> None:
        """Heal ``cuts``, or all cuts, and deliver the held frames of connections that are still open."""
        for cut in list(self.cuts.active if cuts is None else cuts):
            if cut in self.cuts.active:
                self.cuts.active.remove(cut)
        for host in list(self.hosts.values()):
            for side in host.endpoints():
                side.resume()

    def crash(self, peer: PeerId) -> None:
        """Kill a host as ``kill -9`` would. Its block is cancelled, and its peers find out one latency later."""
        self.hosts[peer].stop(broken=True)

    def power_off(self, peer: PeerId) -> None:
        """Cut a machine's power. Its host is killed, and peers find out only through a timeout.

        Frames already in flight from it still arrive. Frames queued on its uplink or downlink are dropped.
        """
        for other in self.hosts.values():
            if far := other.endpoint(peer):  # even if our end is closed but its last frame is unsent
                far.other.lose_power()
                self.after(self.limits.peer_silence_s, far.abort, timeout_reason(self.limits))
        if host := self.hosts.get(peer):
            host.stop(broken=True)
        links = self._access_links_of(peer)
        links.up.clear()
        links.down.clear()

    def break_all(self, peer: PeerId) -> None:
        for side in self.hosts[peer].endpoints():
            self.break_connection(side)

    def break_connection(self, side: Endpoint) -> None:
        if not side.closed:
            self.connections_broken += 1
            side.abort("the connection broke")
            side.other.abort("the connection broke")

    def after(self, delay_s: float, action: Callable[..., None], *args: object) -> None:
        """Run ``action(*args)`` in ``delay_s`` seconds, unless the network is closed by then."""
        self.clock.at(self.clock.current_time() + delay_s, self._unless_closed, action, args)

    def _unless_closed(self, action: Callable[..., None], args: tuple[object, ...]) -> None:
        if not self._closed:
            action(*args)

    def reachable(self, source: PeerId, target: PeerId) -> bool:
        """Return whether packets currently pass in both directions, directly or through a relay."""
        if self.cuts.blocks(source, target) or self.cuts.blocks(target, source):
            return False
        if (route := self.route(source, target)) is Route.MEMBER_RELAY:
            return bool(self._possible_relays(source, target))
        return route is not Route.BLOCKED

    def can_dial(self, source: PeerId, target: PeerId, *, direct: bool) -> bool:
        if self.route(source, target) is Route.DIRECT:
            return target not in self.undiallable and self.reachable(source, target)
        return not direct and self.reachable(source, target)

    def cut_off_hosts(self) -> set[PeerId]:
        """Return the hosts that may have no path to another, even through a common neighbour."""
        if self.cuts.active:
            return set(self.hosts)
        indirect = (pair for pair, route in self._routes.items() if route is not Route.DIRECT)
        running = (pair for pair in indirect if pair <= self.hosts.keys())
        return {peer for pair in running if not self._possible_relays(*pair) for peer in pair}

    def _possible_relays(self, *ends: PeerId) -> list[PeerId]:
        others = (peer for peer in self.hosts if peer not in ends)
        return [peer for peer in others if all(self.can_dial(end, peer, direct=True) for end in ends)]

    def break_circuits_through(self, relay: PeerId) -> None:
        for host in list(self.hosts.values()):
            host.break_circuits_through(relay)

    def link(self, source: PeerId, target: PeerId, *, relayed: bool = False) -> LinkModel:
        """Return the model of the path between two hosts. A relay doubles its latency."""
        model = self._direct_link(source, target)
        return dataclasses.replace(model, latency_s=2 * model.latency_s) if relayed else model

    def round_trip_s(self, one: PeerId, other: PeerId, *, relayed: bool = False) -> float:
        return (
            self.link(one, other, relayed=relayed).latency_s
            + self.link(other, one, relayed=relayed).latency_s
        )

    def _direct_link(self, source: PeerId, target: PeerId) -> LinkModel:
        if (model := self._links.get((source, target))) is not None:
            return model
        return self._link_of(source, target) if self._link_of is not None else self._default_link

    def connect(self, near: SimHost, far: SimHost, relay: PeerId | None = None) -> None:
        """Connect ``near``, the dialler, to ``far``: by their route, or through the member ``relay``.

        An open connection between them is rerouted, and one that only one side knows of is replaced.
        """
        me, peer = near.local.peer, far.local.peer
        if (ours := near.endpoint(peer)) is not None and not ours.other.closed:
            return self._route_connection(ours, relay)
        for host, other in ((near, peer), (far, me)):
            if stale := host.endpoint(other):
                stale.abort("a newer connection took its place")
        ours = Endpoint(near, peer, self.link(me, peer), outbound=True)
        theirs = Endpoint(far, me, self.link(peer, me), outbound=False)
        ours.other, theirs.other = theirs, ours
        self._route_connection(ours, relay)
        near.add(ours, outbound=True)
        far.add(theirs, outbound=False)
        if self.breaks_per_s:
            self.after(self.rng.expovariate(self.breaks_per_s), self.break_connection, ours)

    def _route_connection(self, ours: Endpoint, relay: PeerId | None) -> None:
        circuit = self._open_circuit(ours, ours.other, relay)
        for side in (ours, ours.other):
            side.reroute(circuit, self.link(side.other.peer, side.peer, relayed=circuit is not None))

    def _open_circuit(self, ours: Endpoint, theirs: Endpoint, relay: PeerId | None) -> Circuit | None:
        route = self.route(ours.peer, theirs.peer)
        if relay is None and route is Route.MEMBER_RELAY:
            relay = self.rng.choice(self._possible_relays(ours.peer, theirs.peer))
        if relay is not None:
            return MemberCircuit(relay, self._access_links_of(relay))
        if route is Route.PUBLIC_RELAY:
            round_trip_s = self.round_trip_s(ours.peer, theirs.peer, relayed=True)
            return PublicCircuits(self.clock, round_trip_s, lambda: {*ours.streams, *theirs.streams})
        return None

    def _expire(self, cut: Cut) -> None:
        # If the cut was healed, there is no timeout. A newer cut has its own timer.
        if cut not in self.cuts.active:
            return
        for host in list(self.hosts.values()):
            for side in host.endpoints():
                if any(cut.touches(*hop) for hop in side.hops):
                    side.abort(timeout_reason(self.limits))

    def _number(self, peer: PeerId) -> int:
        return self._numbers.setdefault(peer, len(self._numbers))

    def _access_links_of(self, peer: PeerId) -> AccessLinks:
        if peer not in self._access_links:
            self._access_links[peer] = AccessLinks(
                AccessLink(self.clock, math.inf), AccessLink(self.clock, math.inf)
            )
        return self._access_links[peer]


class SimHost:
    """One peer's Transport in the simulated network; its tasks run in ``nursery``."""

    def __init__(
        self, network: SimNetwork, peer: PeerId, nursery: trio.Nursery, number: int, links: AccessLinks
    ) -> None:
        self.network = network
        self.number = number
        """The peer's index, in order of first appearance."""
        self.access_links = links
        self.meter = Meter()
        self.protocols = ProtocolRouter(network.limits, nursery)
        self.gater = ConnectionGater(network.allowed.get(peer, ()))
        self.nursery = nursery
        self._local = PeerInfo(peer, (network.addresses.get(peer) or address_of(peer),))
        self._events = PeerEvents(network.limits.peer_events_max)
        self._endpoints: dict[PeerId, Endpoint] = {}
        self._is_member: Callable[[PeerId], bool] = lambda peer: False

    # --- Transport ----------------------------------------------------------------------------------------------

    @property
    def local(self) -> PeerInfo:
        return self._local

    def announce(self, addresses: Sequence[str], relayed: Sequence[str] = ()) -> None:
        own = self.network.addresses.get(self._local.peer) or address_of(self._local.peer)
        self._local = PeerInfo(self._local.peer, tuple(dict.fromkeys((*addresses, own, *relayed))))

    def peers(self) -> frozenset[PeerId]:
        return self._events.connected

    def idle_peers(self) -> list[PeerId]:
        return sorted(peer for peer, side in self._endpoints.items() if not side.streams)

    def dialled(self, peer: PeerId) -> str | None:
        side = self._endpoints.get(peer)
        return None if side is None else side.dialled

    def host_of(self, peer: PeerId) -> str | None:
        host = self.network.hosts.get(peer) if self.is_directly_connected(peer) else None
        return None if host is None else host.local.addresses[0].split("/")[2]

    def peer_events(self) -> trio.MemoryReceiveChannel[PeerEvent]:
        return self._events.subscribe()

    def serve(self, protocol: ProtocolName, handler: StreamHandler) -> None:
        self.protocols.serve(protocol, handler)

    def traffic(self) -> Traffic:
        return Traffic(
            bytes_sent=self.meter.bytes_sent,
            bytes_received=self.meter.bytes_received,
            streams_open=sum(len(side.streams) for side in self._endpoints.values()),
            streams_refused=self.protocols.streams_refused,
            connections_refused=dict(self.gater.refusals),
        )

    async def connect(self, info: PeerInfo, *, direct: bool = False) -> None:
        """Connect to a peer, which takes 1.5 round trips. Raises PeerUnreachable."""
        network = self.network
        me, peer = self._local.peer, info.peer
        if peer == me:
            raise PeerUnreachable("that is this node's own id")
        if not self.gater.allows(peer):
            raise PeerUnreachable(f"{peer} is not on this node's allow-list")
        if peer in self._endpoints and not (direct and self.relay_of(peer)):
            return await trio.lowlevel.checkpoint()
        if not info.addresses:
            raise PeerUnreachable(f"cannot reach {peer} (no address is known)")
        if not network.can_dial(me, peer, direct=direct):
            await trio.sleep(network.limits.dial_timeout_s)
            raise PeerUnreachable(f"cannot reach {peer} (no address answered in time)")
        is_relayed = network.route(me, peer) is not Route.DIRECT
        await trio.sleep(1.5 * network.round_trip_s(me, peer, relayed=is_relayed))
        target = network.hosts.get(peer)
        at = [] if target is None else [a for a in info.addresses if a in target.local.addresses]
        if target is None or not at:
            raise PeerUnreachable(f"cannot reach {peer} (connection refused)")
        if peer in self._endpoints and (
            is_relayed or not self.relay_of(peer)
        ):  # The peer dialled us meanwhile.
            return None
        if not network.reachable(me, peer):
            await trio.sleep(network.limits.dial_timeout_s)
            raise PeerUnreachable(f"cannot reach {peer} (no address answered in time)")
        self._check_admitted_by(target)
        network.connect(self, target)
        self._endpoints[peer].dialled = at[0]
        return None

    async def connect_through(self, peer: PeerId, neighbour: PeerId) -> None:
        """Open a detour, which takes a round trip to ``neighbour`` and 1.5 to ``peer``. Raises PeerUnreachable."""
        network, me = self.network, self._local.peer
        await trio.sleep(network.round_trip_s(me, neighbour))
        self._detour_target(peer, neighbour)
        await trio.sleep(1.5 * network.round_trip_s(me, peer, relayed=True))
        target = self._detour_target(peer, neighbour)
        if not self.is_directly_connected(peer):
            self._check_admitted_by(target)
            network.connect(self, target, neighbour)

    def allow_detours(self, is_member: Callable[[PeerId], bool]) -> None:
        self._is_member = is_member

    def _detour_target(self, peer: PeerId, neighbour: PeerId) -> SimHost:
        """Return the host of ``peer`` if ``neighbour`` can and will relay to it. Raises PeerUnreachable."""
        network, ends = self.network, (self._local.peer, peer)
        relay, target = network.hosts.get(neighbour), network.hosts.get(peer)
        if relay is None or target is None or not self.gater.allows(peer):
            raise PeerUnreachable(f"cannot reach {peer} through {neighbour}")
        has_legs = all(relay.is_directly_connected(end) and network.reachable(end, neighbour) for end in ends)
        if not (has_legs and all(map(relay._is_member, ends)) and target._is_member(neighbour)):
            raise PeerUnreachable(f"{neighbour} does not relay to {peer}")
        return target

    def _check_admitted_by(self, target: SimHost) -> None:
        network, me, peer = self.network, self._local.peer, target.local.peer
        if network.swarm_keys.get(me) != network.swarm_keys.get(peer):
            if peer in network.swarm_keys:
                target.gater.refuse("swarm-key", f"refused {me}")
            raise SwarmKeyMismatch(f"cannot reach {peer} (one side lacks the other's swarm key)")
        if not target.gater.allows(me):
            target.gater.refuse("not-allowed", f"{me} is not on the allow-list")
            raise NotAllowed(f"cannot reach {peer} (it hung up when it knew who dials)")
        if peer not in self._endpoints and (
            max(len(self._endpoints), len(target._endpoints)) >= network.limits.peers_max
            or target.inbound_full()
        ):
            raise PeerUnreachable(f"cannot reach {peer} (too many connections)")

    async def open_stream(self, peer: PeerId, protocol: ProtocolName) -> FlowStream:
        await trio.lowlevel.checkpoint_if_cancelled()
        if (side := self._endpoints.get(peer)) is None:
            raise PeerUnreachable(f"not connected to {peer}")
        return side.open_stream(protocol)

    async def answers_at(self, peer: PeerId, address: str) -> None:
        """Check that ``peer`` answers at ``address``, which takes 1.5 round trips. Raises PeerUnreachable."""
        network, me = self.network, self._local.peer
        if peer == me:  # Simulated hosts never share a key.
            raise PeerUnreachable("that is this node itself")
        if not network.can_dial(me, peer, direct=True):
            await trio.sleep(network.limits.dial_timeout_s)
            raise PeerUnreachable(f"{address}: no answer in time")
        await trio.sleep(1.5 * network.round_trip_s(me, peer))
        target = network.hosts.get(peer)
        if target is None or address not in target.local.addresses:
            raise PeerUnreachable(f"{address}: connection refused")

    async def disconnect(self, peer: PeerId, reason: str) -> None:
        if side := self._endpoints.get(peer):
            side.close(reason)
        await trio.lowlevel.checkpoint()

    # --- simulator interface ------------------------------------------------------------------------------------

    def endpoints(self) -> list[Endpoint]:
        return list(self._endpoints.values())

    def endpoint(self, peer: PeerId) -> Endpoint | None:
        return self._endpoints.get(peer)

    def is_directly_connected(self, peer: PeerId) -> bool:
        return peer in self._endpoints and self.relay_of(peer) is None

    def break_circuits_through(self, relay: PeerId) -> None:
        for side in self.endpoints():
            if side.depends_on(relay):
                self.network.break_connection(side)

    def inbound_full(self) -> bool:
        inbound = sum(side.dialled is None for side in self._endpoints.values())
        return inbound >= self.network.limits.peers_inbound_max

    def add(self, side: Endpoint, *, outbound: bool) -> None:
        self._endpoints[side.peer] = side
        self._events.up(side.peer, outbound=outbound)

    def forget(self, side: Endpoint, reason: str, *, broken: bool) -> None:
        if self._endpoints.get(side.peer) is side:
            del self._endpoints[side.peer]
            self._events.down(side.peer, reason, broken=broken)
            self.break_circuits_through(side.peer)

    def stop(self, *, broken: bool) -> None:
        """Stop the host and cancel its tasks and its block. With ``broken``, peers see their connections break."""
        if self.network.hosts.get(self._local.peer) is self:
            del self.network.hosts[self._local.peer]
        for side in self.endpoints():
            side.close("this node is stopping", broken=broken)
        self.network.break_circuits_through(self._local.peer)
        self._events.close()
        self.nursery.cancel_scope.cancel()

    # The network chooses the relay of a connection, so there are no reservations.

    def relay_of(self, peer: PeerId) -> PeerId | None:
        circuit = self._circuit_to(peer)
        return None if circuit is None else circuit.relay

    def relays(self) -> frozenset[PeerId]:
        return frozenset(side.circuit.relay for side in self._endpoints.values() if side.circuit)

    async def request_size(self, peer: PeerId) -> int | None:
        circuit = self._circuit_to(peer)
        return await circuit.request_size() if isinstance(circuit, PublicCircuits) else None

    def _circuit_to(self, peer: PeerId) -> Circuit | None:
        side = self._endpoints.get(peer)
        return None if side is None else side.circuit

    async def hold_reservation(self, relay: PeerId, held: Callable[[], None]) -> None:
        await trio.lowlevel.checkpoint()
        raise ProtocolUnsupported(f"{relay} carries no connections")

    def offer_relay(self, offered: bool) -> None:
        """Do nothing."""
