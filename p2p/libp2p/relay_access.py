"""Connections to relays, which are either Gossamer nodes or public relays run by strangers.

A public relay is connected through a second transport, which uses plain Noise and is hidden from the rest of
the node. A circuit through it becomes a connection of the main transport, so the swarm key and the allow-list
apply to the peer at its other end. An address does not reveal the kind of its relay, so that is determined on
first contact.
"""

import contextlib
import weakref
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING

import trio

from gossamer.common.errors import PeerUnreachable
from gossamer.common.limits import Limits
from gossamer.p2p.identity.keys import is_peer_id
from gossamer.p2p.libp2p.protocols.identify import AGENT
from gossamer.p2p.libp2p.security.noise_handshake import MULTISTREAM_HEADER
from gossamer.p2p.libp2p.tcp.listening import host_and_port
from gossamer.p2p.transport import PeerId, PeerInfo

if TYPE_CHECKING:
    from gossamer.p2p.libp2p.transport import Libp2pTransport

KNOWN_MAX = 64  # Relays whose kind is cached.
CHALLENGE_WAIT_S = 2.0
"""How long to wait for the challenge of a private swarm's node. Some libp2p programs wait for the dialler instead."""
IDLE_S = 15.0
"""An unused connection to the public network is closed after one to two such periods."""


def public_limits(limits: Limits) -> Limits:
    """Return limits for a public transport, sized for two concurrent DHT lookups in which many nodes are dead."""
    return replace(
        limits,
        peers_max=192,
        peers_inbound_max=0,
        dial_timeout_s=min(limits.dial_timeout_s, 5.0),
        call_timeout_s=min(limits.call_timeout_s, 8.0),
    )


class RelayAccess:
    """Routes relay connections to the ``main`` or the ``public`` transport. ``private``: ``main`` has a swarm key."""

    def __init__(self, main: Libp2pTransport, public: Libp2pTransport, *, private: bool) -> None:
        self.public = public
        self.may_contact: Callable[[PeerId], bool] = lambda relay: True
        """Returns whether a relay that is not a connected peer may be dialled."""
        self._main = main
        self._private = private
        self._known: dict[PeerId, PeerInfo | None] = {}
        """The address of each public relay, and None for each Gossamer node; the most recently used comes last."""
        self._locks = weakref.WeakValueDictionary[PeerId, trio.Lock]()

    @property
    def public_relays(self) -> list[PeerInfo]:
        """The public relays that this node has been connected to, the most recent first."""
        return [info for info in reversed(self._known.values()) if info is not None]

    def transport_of(self, relay: PeerId) -> Libp2pTransport:
        """Return the transport that has, or would have, the connection to ``relay``."""
        return self._main if self._known.get(relay) is None else self.public

    async def connect(self, relay: PeerInfo) -> Libp2pTransport:
        """Connect to a relay of either kind; returns the transport used. Raises GossamerError or OSError."""
        if relay.peer not in self._main.peers() and not self.may_contact(relay.peer):
            raise PeerUnreachable(
                "that relay is not a known member; to use public relays, start with --relays"
            )
        async with self._locks.setdefault(relay.peer, trio.Lock()):
            if await self._is_public(relay):
                await self.connect_public(relay)
                return self.public
            self._remember(relay.peer, None)
            await self._main.connect(relay)
            return self._main

    async def connect_public(self, relay: PeerInfo) -> None:
        """Connect to a relay that is known to be a public one. Raises PeerUnreachable."""
        await self.public.connect(relay)
        if (address := self.public.dialled(relay.peer)) is not None:
            self._remember(relay.peer, PeerInfo(relay.peer, (address,)))

    async def close_idle(self) -> None:
        """Close connections to the public network that carry no reservation, circuit or call, until cancelled."""
        idle: set[PeerId] = set()
        while True:
            await trio.sleep(IDLE_S)
            before, idle = idle, set(self.public.idle_peers()) - self.public.relays()
            async with trio.open_nursery() as nursery:
                for peer in before & idle:
                    nursery.start_soon(self.public.disconnect, peer, "not needed any more")

    async def _is_public(self, relay: PeerInfo) -> bool:
        if relay.peer in self._known:
            return self._known[relay.peer] is not None
        if relay.peer in self._main.peers() or relay.peer == self._main.local.peer:
            return False
        if not is_peer_id(relay.peer):
            return True  # Gossamer nodes have Ed25519 keys.
        if self._private:
            return not await _sends_challenge(relay.addresses[0])
        return not await self._identifies_as_gossamer(relay)

    async def _identifies_as_gossamer(self, relay: PeerInfo) -> bool:
        """Run identify over the public transport, which reveals nothing about the run to a stranger."""
        await self.public.connect(relay)
        if (await self.public.identify.ask(relay.peer)).agent != AGENT:
            return False
        await self.public.disconnect(relay.peer, "reconnecting as a member")
        return True

    def _remember(self, relay: PeerId, info: PeerInfo | None) -> None:
        self._known.pop(relay, None)
        self._known[relay] = info
        if len(self._known) > KNOWN_MAX:
            in_use = self.public.relays() | self._main.relays()
            del self._known[next((peer for peer in self._known if peer not in in_use), relay)]


async def _sends_challenge(address: str) -> bool:
    """Return whether the listener at ``address`` sends the challenge of a private swarm. Raises OSError.

    Nothing is sent, because such a node would log a plain Noise handshake as an attempt without the key.
    """
    first = b""
    async with await trio.open_tcp_stream(*host_and_port(address)) as socket:
        with trio.move_on_after(CHALLENGE_WAIT_S), contextlib.suppress(trio.BrokenResourceError):
            first = bytes(await socket.receive_some(len(MULTISTREAM_HEADER)))
    return not MULTISTREAM_HEADER.startswith(first)
