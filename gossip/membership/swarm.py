"""Swarm: the others of a run, as every part of a node deals with them.

Owns no state: it joins the connections, the ledger and the member table, so that a part that talks to others takes one
thing and not seven. Each protocol is served and asked by the part that it belongs to.
"""

from __future__ import annotations

import random
import types
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, TypeVar

import msgspec
import trio

from gossamer.common.errors import PeerUnreachable
from gossamer.common.limits import Limits
from gossamer.gossip.membership.members import MemberTable
from gossamer.gossip.reputation import PeerLedger
from gossamer.p2p.identity.keys import Signer
from gossamer.p2p.streams.rpc import call, serve_calls
from gossamer.p2p.transport import Company, PeerId, ProtocolName, Transport

T = TypeVar("T")


class Swarm:
    """The others, and the ways to ask, answer and report them. ``run``: the id of the run that all of them are in."""

    def __init__(
        self,
        *,
        transport: Transport,
        signer: Signer,
        run: bytes,
        ledger: PeerLedger,
        members: MemberTable,
        limits: Limits,
        rng: random.Random,
    ) -> None:
        self.transport = transport
        self.signer = signer
        self.local = signer.peer
        self.run = run
        self.ledger = ledger
        self.members = members
        self.limits = limits
        self.rng = rng
        self.reach: Callable[[PeerId], Awaitable[None]] = self._be_connected
        """Connect to a peer if it is not connected. Raises PeerUnreachable.
        ``gossip.discovery.connection_manager`` dials."""
        self.company: Company = transport
        """Who is connected and known to be in the run: whom the links have greeted, once there are links."""

    # --- who is there ---------------------------------------------------------------------------------------------

    def alive(self) -> list[PeerId]:
        """Members believed alive, this one included, sorted."""
        return sorted({self.local, *self.members.alive(trio.current_time())})

    def unheard_s(self, peer: PeerId) -> float:
        """Seconds since anything new was heard from ``peer``."""
        return self.members.unheard_s(peer, trio.current_time())

    def heads(self) -> Mapping[PeerId, bytes]:
        """The last merge of each other member that may be alive, as it last said.

        Also of those heard of only once: after a start that is everybody, and one liar would be the majority. But no
        longer than a second heartbeat takes: members that died long ago are told of too, and may be more than live.
        """
        return {
            member.peer: member.heartbeat.head
            for member in self.members.members(trio.current_time())
            if not member.overdue and member.state != "left" and not self.ledger.shuns(member.peer)
        }

    # --- asking and answering -------------------------------------------------------------------------------------

    async def call(
        self,
        peer: PeerId,
        protocol: ProtocolName,
        request: msgspec.Struct,
        reply_type: type[T] | types.UnionType,
        *,
        timeout_s: float | None = None,
        bytes_max: int | None = None,
    ) -> T:
        """The reply of ``peer``, which is connected. Raises TransportError or MalformedMessage."""
        return await call(
            self.transport,
            peer,
            protocol,
            request,
            reply_type,
            timeout_s=timeout_s or self.limits.call_timeout_s,
            bytes_max=bytes_max or self.limits.frame_bytes_max,
        )

    def serve(
        self,
        protocol: ProtocolName,
        request_type: Any,
        answer: Callable[[PeerId, Any], Awaitable[msgspec.Struct]],
        *,
        limits: Limits | None = None,
    ) -> None:
        """Answer calls of ``protocol`` from now on, within ``limits`` where they are others than everybody's."""
        serve_calls(
            self.transport,
            protocol,
            request_type,
            answer,
            limits=limits or self.limits,
            on_malformed=lambda peer, error: self.report(peer, "malformed", error.what),
        )

    def report(self, peer: PeerId, reason: str, detail: str = "") -> None:
        """Note an offence of ``peer``, which costs it standing."""
        self.ledger.note(peer, reason, detail)

    async def _be_connected(self, peer: PeerId) -> None:
        if peer not in self.transport.peers():
            raise PeerUnreachable(f"{peer} is not connected")
