"""The hello protocol: the handshake that checks a peer's run and version, plus peer exchange and serving the spec."""

from collections.abc import Callable

import trio
from blake3 import blake3
from msgspec import UNSET

from gossamer.common.errors import CallRefused, MalformedMessage, TransportError
from gossamer.gossip.discovery.join_queries import PEER_EXCHANGE_COUNT, hello_of
from gossamer.gossip.discovery.messages import (
    HELLO_PROTOCOL,
    OTHER_PLAN,
    PROTOCOL_VERSION,
    Hello,
    SpecBytes,
    WantPeers,
    WantSpec,
)
from gossamer.gossip.discovery.versions import mismatch, mismatch_advice
from gossamer.gossip.membership.anti_entropy import offer_all
from gossamer.gossip.membership.messages import Heartbeat, Registers
from gossamer.gossip.membership.register_table import RegisterTable
from gossamer.gossip.membership.states import is_paused
from gossamer.gossip.membership.swarm import Swarm
from gossamer.p2p.transport import PeerId

ONLINE_PER_SEAT = 1.5


class HelloHandshake:
    """Sends and answers hellos. ``on_hello(peer, hello)`` is called for each valid hello that a peer sends us.

    Once ``capacity`` members are alive, peers that have never been members are refused.
    """

    def __init__(
        self,
        swarm: Swarm,
        *,
        registers: RegisterTable,
        spec: bytes,
        first_spec: bytes,
        agent: str,
        capacity: int,
        on_hello: Callable[[PeerId, Hello], None],
    ) -> None:
        self._swarm = swarm
        self._registers = registers
        self._first = blake3(first_spec).digest() if first_spec else swarm.run
        self._specs = {self._first: first_spec, swarm.run: spec}
        self._agent = agent
        self._capacity = capacity
        self._on_hello = on_hello

    def serve(self) -> None:
        self._swarm.serve(HELLO_PROTOCOL, Hello | WantSpec | WantPeers, self._answer)

    async def send_hello(self, peer: PeerId) -> Hello:
        """Exchange hellos and return the peer's. Raises CallRefused if the runs or versions do not match."""
        theirs = await self._swarm.call(peer, HELLO_PROTOCOL, self.hello(), Hello)
        self._check(theirs)
        return theirs

    def hello(self) -> Hello:
        swarm = self._swarm
        return hello_of(swarm.transport, swarm.run, self._agent, swarm.limits, self._first)

    def has_room_for(self, peer: PeerId) -> bool:
        """Stewards and former members may always return, or a founder that restarts could lose its place."""
        is_known = self._swarm.members.get(peer, trio.current_time()) is not None
        return is_known or self._swarm.is_steward(peer) or self._has_room()

    def _has_room(self) -> bool:
        """Members that do not train hold no seat, but they still need connections and a part of every merge."""
        alive = [peer for peer in self._swarm.alive() if not self._swarm.reputation.is_expelled(peer)]
        beats = [self._registers.body_of(peer, "heartbeat", Heartbeat) for peer in alive]
        seated = sum(beat is None or not is_paused(beat) for beat in beats)
        return seated < self._capacity and len(alive) < ONLINE_PER_SEAT * self._capacity

    def _check(self, hello: Hello) -> None:
        if hello.run != self._swarm.run and (hello.first or hello.run) != self._first:
            raise CallRefused(
                "wrong-run",
                f"one side is in run {self._swarm.run.hex()[:12]}, the other in {hello.run.hex()[:12]}",
            )
        if hello.version != PROTOCOL_VERSION:
            raise CallRefused("version", mismatch(hello, self._agent))
        if hello.run != self._swarm.run:
            raise CallRefused(OTHER_PLAN, "one side has yet to follow a change of plan")

    async def ask_for_peers(self, peer: PeerId) -> None:
        """Request heartbeats from ``peer``. They carry signed addresses, and the register table validates them."""
        want = WantPeers(count=PEER_EXCHANGE_COUNT)
        try:
            reply = await self._swarm.call(peer, HELLO_PROTOCOL, want, Registers)
        except TransportError, MalformedMessage:
            return
        offer_all(reply.registers, peer, self._registers, self._swarm.reputation)

    async def _answer(
        self, peer: PeerId, request: Hello | WantSpec | WantPeers
    ) -> Hello | SpecBytes | Registers:
        self._swarm.reputation.check_not_blocked(peer)
        match request:
            case Hello():
                self._check(request)
                if not self.has_room_for(peer):
                    raise CallRefused("full", f"the swarm has reached its limit of {self._capacity} members")
                self._on_hello(peer, request)
                return self.hello()
            case WantSpec(run=run):
                if run not in self._specs:
                    raise CallRefused("wrong-run", f"this peer is in run {self._swarm.run.hex()[:12]}")
                return SpecBytes(spec=self._specs[run], is_full=UNSET if self.has_room_for(peer) else True)
            case WantPeers(count=count):
                authors = self._registers.authors()
                chosen = self._swarm.rng.sample(authors, min(count, len(authors)))
                heartbeats = (self._registers.packed(author, "heartbeat") for author in chosen)
                return Registers(registers=[packed for packed in heartbeats if packed is not None])


def refusal_text(peer: PeerId, refused: CallRefused, agent: str) -> str:
    """Describe a refused handshake for a user whose node has no neighbours."""
    match refused.code:
        case "wrong-run":
            return (
                f"no node of this run is connected: {peer} is in another run ({refused.what}). To join that run, get"
                " an invite; there: gossamer invite"
            )
        case "version":
            return mismatch_advice(peer, refused.what, agent)
        case "full":
            return f"this node is not in the swarm: {refused.what}. It joins when a member leaves"
    return f"{peer} refused us: {refused.what}"
