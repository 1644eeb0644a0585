"""The shared context through which a node's components communicate with the other members of a run."""

import random
import types
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Any

import msgspec
import trio

from gossamer.common.errors import PeerUnreachable
from gossamer.common.limits import Limits
from gossamer.gossip.membership.members import MemberTable
from gossamer.gossip.reputation import PeerReputation
from gossamer.p2p.identity.keys import Signer
from gossamer.p2p.streams.rpc import call, serve_calls
from gossamer.p2p.transport import PeerId, PeerSet, ProtocolName, Transport

SPEED_TOLERANCE = 3.0
"""Members whose uplinks differ by less than this factor share the work of the fastest."""


class Swarm:
    """Bundles the transport, reputation and member table, and has no state of its own. ``run`` is the run id."""

    def __init__(
        self,
        *,
        transport: Transport,
        signer: Signer,
        run: bytes,
        reputation: PeerReputation,
        members: MemberTable,
        limits: Limits,
        rng: random.Random,
    ) -> None:
        self.transport = transport
        self.signer = signer
        self.local = signer.peer
        self.run = run
        self.reputation = reputation
        self.members = members
        self.limits = limits
        self.rng = rng
        self.reach: Callable[[PeerId], Awaitable[None]] = self._require_connected
        """Connects to a peer if necessary, or raises PeerUnreachable. The connection manager replaces it."""
        self.reroute: Callable[[PeerId], None] = lambda peer: None
        """Asks for another path to a peer whose transfer was too slow. The connection manager replaces it."""
        self.is_steward: Callable[[PeerId], bool] = lambda peer: False
        """Selects the peers that always have a seat. The contact replaces it."""
        self.peer_set: PeerSet = transport
        """The connected peers. The connection manager narrows this to those that completed the handshake."""

    def alive(self) -> list[PeerId]:
        """Return the live members, including this node, sorted."""
        return sorted({self.local, *self.members.alive(trio.current_time())})

    def unheard_s(self, peer: PeerId) -> float:
        return self.members.unheard_s(peer, trio.current_time())

    def merge_interval_s(self, peer: PeerId) -> float:
        """Return the shortest interval between merges that a member's uplink allows, or 0 if it is unknown."""
        member = self.members.get(peer, trio.current_time())
        return member.heartbeat.pace.interval_s if member and member.heartbeat.pace else 0.0

    def fastest_first(self, peers: Collection[PeerId]) -> list[PeerId]:
        """Shuffle ``peers`` so that those with fast uplinks tend to come first, and those with unknown ones last."""

        def rank(peer: PeerId) -> tuple[bool, float]:
            interval_s = self.merge_interval_s(peer)
            return not interval_s, (interval_s or 1.0) * self.rng.uniform(1.0, SPEED_TOLERANCE)

        return sorted(sorted(peers), key=rank)

    def heads(self) -> Mapping[PeerId, bytes]:
        """Return the latest merge record that each possibly live member has reported.

        Members with only one heartbeat are included: just after a start that is all of them, and without them
        a single liar would be the majority. They count only until their second heartbeat is overdue, because
        the heartbeats of long-dead members are forwarded too and may outnumber those of live ones.
        """
        return {
            member.peer: member.heartbeat.head
            for member in self.members.members(trio.current_time())
            if not member.overdue and member.state != "left" and not self.reputation.is_blocked(member.peer)
        }

    async def call[T](
        self,
        peer: PeerId,
        protocol: ProtocolName,
        request: msgspec.Struct,
        reply_type: type[T] | types.UnionType,
        *,
        timeout_s: float | None = None,
        bytes_max: int | None = None,
    ) -> T:
        """Call a connected peer and return its reply. Raises TransportError or MalformedMessage."""
        return await call(
            self.transport,
            peer,
            protocol,
            request,
            reply_type,
            timeout_s=timeout_s or self.limits.call_timeout_s,
            bytes_max=bytes_max or self.limits.frame_bytes_max,
            depth_max=self.limits.cbor_depth_max,
        )

    def serve(
        self,
        protocol: ProtocolName,
        request_type: Any,
        answer: Callable[[PeerId, Any], Awaitable[msgspec.Struct]],
        *,
        limits: Limits | None = None,
    ) -> None:
        """Start answering calls of ``protocol``. ``limits`` overrides the swarm's limits."""
        serve_calls(
            self.transport,
            protocol,
            request_type,
            answer,
            limits=limits or self.limits,
            on_malformed=lambda peer, error: self.report(peer, "malformed", error.what),
        )

    def report(self, peer: PeerId, reason: str, detail: str = "") -> None:
        self.reputation.penalize(peer, reason, detail)

    async def _require_connected(self, peer: PeerId) -> None:
        if peer not in self.transport.peers():
            raise PeerUnreachable(f"{peer} is not connected")
