"""Reports peers that stay behind a limited relay because hole punching failed."""

from collections.abc import Collection

import structlog
import trio

from gossamer.gossip.discovery.public.relays import OPEN_A_PORT
from gossamer.p2p.libp2p.transport import Libp2pTransport
from gossamer.p2p.transport import PeerId

POLL_S = 1.0
STUCK_AFTER_S = 25.0
"""By this time, every attempt of the first hole punch has failed."""
FORGET_AFTER_S = 60.0
"""A peer that reconnects within this time keeps its history: circuits come and go."""
PEERS_NAMED = 3

log = structlog.get_logger()


class RelayWatch:
    def __init__(self) -> None:
        self._seen_s: dict[PeerId, tuple[float, float]] = {}
        """When each peer was first and last seen on a limited circuit."""
        self._stuck: list[PeerId] = []
        self._reported: set[PeerId] = set()

    def problem(self) -> str:
        """Describe the stuck peers and the remedy, or return an empty string if there are none."""
        if not self._stuck:
            return ""
        more = len(self._stuck) - PEERS_NAMED
        names = ", ".join(self._stuck[:PEERS_NAMED]) + (f" and {more} more" if more > 0 else "")
        return (
            f"no direct connection to {names}: hole punching failed, probably because a router changes ports (symmetric"
            " NAT). The relay in between carries too little for the merges and downloads of any but tiny models. To fix"
            f" this, {OPEN_A_PORT}"
        )

    async def run(self, transport: Libp2pTransport) -> None:
        while True:
            self.update(transport.peers(), transport.limited_peers(), trio.current_time())
            await trio.sleep(POLL_S)

    def update(self, connected: Collection[PeerId], limited: Collection[PeerId], now_s: float) -> None:
        """Record that of the ``connected`` peers, the ``limited`` ones have only limited circuits."""
        for peer in limited:
            self._seen_s[peer] = self._seen_s.get(peer, (now_s, now_s))[0], now_s
        for peer, (_, last_s) in list(self._seen_s.items()):
            upgraded = peer in connected and peer not in limited
            if upgraded and peer in self._reported:
                log.info("no longer limited by a relay", peer=peer)
            if upgraded or now_s - last_s > FORGET_AFTER_S:
                del self._seen_s[peer]
                self._reported.discard(peer)
        self._stuck = sorted(peer for peer in limited if now_s - self._seen_s[peer][0] >= STUCK_AFTER_S)
        if not self._reported.issuperset(self._stuck):
            self._reported.update(self._stuck)
            log.warning(self.problem())
