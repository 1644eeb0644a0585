"""Spread adverts by periodically asking a random peer, of any run, for the adverts that it knows.

Adverts are only pulled, so no peer can force work on another by pushing them.
"""

from collections.abc import Callable, Sequence

import structlog
import trio

from gossamer.common.errors import MalformedMessage, TransportError
from gossamer.gossip.discovery.advert_table import ADVERTS_PER_SOURCE_MAX, AdvertTable, source_of
from gossamer.gossip.discovery.messages import ADVERTS_PER_REPLY_MAX, ADVERTS_PROTOCOL, Adverts, WantAdverts
from gossamer.gossip.discovery.transient_connections import TransientConnections
from gossamer.gossip.membership.swarm import Swarm
from gossamer.p2p.identity.advert import Advert, AdvertRefused
from gossamer.p2p.streams.rpc import call
from gossamer.p2p.transport import PeerId, PeerInfo, Transport

FIRST_ASK_S = 30.0
"""The delay before the first request, and between attempts while no peer is known."""
ASK_S = 600.0
"""The request interval. An advert reaches a thousand nodes within hours, at no more than 80 bytes/s per node."""
ASK_TIMEOUT_S = 15.0  # Includes the dial.
RENEW_S = 600.0
"""The node's own advert is re-signed at this interval to keep its addresses current."""
JITTER = 0.25

log = structlog.get_logger()


class AdvertExchange:
    """``own()`` creates this node's advert, or returns None if it has none. ``known()`` returns the peers to ask."""

    def __init__(
        self,
        swarm: Swarm,
        *,
        transient: TransientConnections,
        wall_time_s: Callable[[], float],
        own: Callable[[], Advert | None],
        known: Callable[[], Sequence[PeerInfo]],
    ) -> None:
        self.table = AdvertTable(signer=swarm.signer, limits=swarm.limits, rng=swarm.rng)
        self._swarm = swarm
        self._transport = swarm.transport
        self._transient = transient
        self._reputation = swarm.reputation
        self._rng = swarm.rng
        self._wall_time_s = wall_time_s
        self._make_own = own
        self._known = known
        self._own: Advert | None = None
        self._renew_at_s = 0.0
        self._signed_addresses: tuple[str, ...] = ()

    async def run(self) -> None:
        self._swarm.serve(ADVERTS_PROTOCOL, WantAdverts, self._answer)
        pause_s = FIRST_ASK_S
        while True:
            await trio.sleep(pause_s * self._rng.uniform(1 - JITTER, 1 + JITTER))
            known = [info for info in self._known() if not self._reputation.is_blocked(info.peer)]
            pause_s = ASK_S if known else FIRST_ASK_S
            if known:
                await self.ask(self._rng.choice(known))

    def sample(self, count: int = ADVERTS_PER_REPLY_MAX) -> list[bytes]:
        """Return up to ``count`` encoded adverts, starting with this node's own."""
        now_s, addresses = trio.current_time(), self._transport.local.addresses
        if self._own is None or now_s >= self._renew_at_s or addresses != self._signed_addresses:
            self._signed_addresses = addresses
            self._own, self._renew_at_s = self._make_own(), now_s + RENEW_S
        return self.table.sample(self._own, count, now_unix_s=self._wall_time_s())

    def renew(self) -> None:
        """Sign this node's advert again when it is next requested."""
        self._own = None

    async def _answer(self, peer: PeerId, request: WantAdverts) -> Adverts:
        self._reputation.check_not_blocked(peer)
        return Adverts(adverts=self.sample(request.count))

    async def ask(self, info: PeerInfo) -> None:
        """Request adverts from one peer and store them. A failed request is not retried."""
        peer = info.peer
        with trio.move_on_after(ASK_TIMEOUT_S):
            try:
                async with self._transient.connect(info):
                    source = source_of(peer, self._transport.host_of(peer))
                    lines = await fetch_adverts(self._transport, peer, ADVERTS_PER_SOURCE_MAX)
                self._store(lines, peer, source)
            except MalformedMessage as error:
                self._reputation.penalize(peer, "malformed", error.what)
            except TransportError as error:
                log.debug("advert request failed", peer=peer, error=error.what)

    def _store(self, lines: Sequence[bytes], peer: PeerId, source: str) -> None:
        for line in lines:
            try:
                self.table.put(line, source, now_unix_s=self._wall_time_s())
            except AdvertRefused as refused:
                # Expiry is no offence, since clocks differ. Any other defect means that the peer does not validate.
                if refused.reason != "expired":
                    self._reputation.penalize(peer, refused.reason, f"an advert of a swarm: {refused}")
                    return


async def fetch_adverts(
    transport: Transport, peer: PeerId, count: int = ADVERTS_PER_REPLY_MAX
) -> list[bytes]:
    """Return a connected peer's adverts without validating them. Raises TransportError or MalformedMessage."""
    want = WantAdverts(count=count)
    reply = await call(transport, peer, ADVERTS_PROTOCOL, want, Adverts, timeout_s=ASK_TIMEOUT_S)
    if len(reply.adverts) > count:
        raise MalformedMessage(f"{len(reply.adverts)} adverts, and {count} were asked for")
    return reply.adverts
