"""Members that are asked for what a run starts from, by a node that is no member yet.

Owns who they are, connecting to them, and how long one waits for somebody who has a shard. Every shard is checked by
its hash (``gossip.blobs.fetcher``), so nobody has to be trusted.
"""

from __future__ import annotations

import contextlib
import math
import random
from collections.abc import Collection, Iterable, Sequence

import structlog
import trio

from gossamer.common.background import open_service_nursery
from gossamer.common.errors import GossamerError, MalformedMessage, ProtocolUnsupported, TransportError
from gossamer.common.limits import Limits
from gossamer.common.rate_limiter import Pacer
from gossamer.gossip.blobs.fetcher import ShardFetcher
from gossamer.gossip.discovery.join_queries import greet, members_known_to
from gossamer.gossip.messages import ShardRef
from gossamer.gossip.reputation import PeerLedger
from gossamer.node.home.config import format_bytes
from gossamer.p2p.transport import PeerId, PeerRecord, Transport
from gossamer.training.models.base_weights import BaseError

FETCH_TIMEOUT_S = 3600.0
ATTEMPTS, RETRY_S = 40, 3.0
"""Two minutes without a byte more, for the first member to be up."""
OTHERS_S = 2.0
"""For more members, once one was reached."""
TOLD_EVERY_S = 3.0

log = structlog.get_logger()


class Holders:
    """Those of ``told`` that can be reached, and some whom they know."""

    def __init__(
        self,
        *,
        transport: Transport,
        told: Sequence[PeerRecord],
        run: bytes,
        agent: str,
        limits: Limits,
        pacer: Pacer | None = None,
    ) -> None:
        """``pacer`` bounds what is received from them."""
        self._transport = transport
        self._told = told
        self._run = run
        self._agent = agent
        self._limits = limits
        self._pacer = pacer
        self._fetcher = ShardFetcher(
            transport=transport,
            ledger=PeerLedger(),
            limits=limits,
            rng=random.Random(),
            reach=_reach,
        )
        self._known: list[PeerId] = []
        self._looking = trio.Lock()
        self._looked_s = -math.inf

    @property
    def anybody(self) -> bool:
        """Whether there is anybody to ask."""
        return bool(self._told)

    @property
    def givers(self) -> set[PeerId]:
        """Those who have sent anything."""
        return set(self._fetcher.bytes_pulled)

    def received(self, ref: ShardRef) -> int:
        """Bytes that are here of a shard on its way."""
        return self._fetcher.progress_of(ref)[0]

    async def look(self) -> None:
        """Find out who can be asked now, unless somebody has just done so."""
        async with self._looking:
            if trio.current_time() - self._looked_s < RETRY_S:
                return
            met: dict[PeerId, None] = {}
            await self._meet(self._told, met)
            # A rendezvous itself has nothing, but knows members.
            await self._meet(await self._told_by(list(met)), met)
            self._known = list(met)
            self._looked_s = trio.current_time()

    async def _meet(self, records: Iterable[PeerRecord], met: dict[PeerId, None]) -> None:
        """Connect to ``records``; once somebody is ``met``, the others have a moment left."""

        async def meet(record: PeerRecord) -> None:
            with contextlib.suppress(TransportError, MalformedMessage):
                await self._transport.connect(record)
                with contextlib.suppress(
                    ProtocolUnsupported
                ):  # Who is just starting may have shards, and greets nobody.
                    await greet(self._transport, record.peer, self._run, self._agent, limits=self._limits)
                met[record.peer] = None
                scope.deadline = min(scope.deadline, trio.current_time() + OTHERS_S)

        with trio.CancelScope() as scope:
            async with trio.open_nursery() as nursery:
                for record in records:
                    nursery.start_soon(meet, record)

    async def _told_by(self, peers: Iterable[PeerId]) -> Collection[PeerRecord]:
        """Some members whom ``peers`` know."""
        found: dict[PeerId, PeerRecord] = {}

        async def ask(peer: PeerId) -> None:
            with contextlib.suppress(TransportError, MalformedMessage):
                known = await members_known_to(self._transport, peer, limits=self._limits)
                found.update((record.peer, record) for record in known[: self._limits.links_target])

        async with trio.open_nursery() as nursery:
            for peer in peers:
                nursery.start_soon(ask, peer)
        return [record for peer, record in found.items() if peer != self._transport.local.peer]

    async def fetch_now(self, ref: ShardRef) -> bytes:
        """A shard from those known by now. Raises GossamerError; what has arrived is kept for the next attempt."""
        if self._transport.peers().isdisjoint(self._known):
            await self.look()
        return await self._fetcher.fetch(ref, self._known, timeout_s=FETCH_TIMEOUT_S, pacer=self._pacer)

    async def fetch(self, ref: ShardRef) -> bytes:
        """A shard from whoever answers; a member that is itself just starting serves nothing yet, and is asked again.

        Raises BaseError.
        """
        why = "no member is known"
        log.info("fetching what the run starts from", bytes=ref.size)
        failures = received = 0
        while self.anybody and failures < ATTEMPTS:
            try:
                await self.look()
                async with open_service_nursery() as services:
                    services.start_soon(self._tell_progress, ref)
                    return await self.fetch_now(ref)
            except GossamerError as error:
                why = error.why or error.what
                log.debug("not fetched", why=why)
            before, received = received, self.received(ref)
            failures = 0 if received > before else failures + 1
            await trio.sleep(RETRY_S)
        raise nobody_has_it(why)

    async def _tell_progress(self, ref: ShardRef) -> None:
        while True:
            await trio.sleep(TOLD_EVERY_S)
            received, givers = self._fetcher.progress_of(ref)
            log.info(
                "fetching", received=format_bytes(received), of=format_bytes(ref.size), holders=len(givers)
            )


def nobody_has_it(why: str) -> BaseError:
    """The error for who has asked everybody."""
    return BaseError(
        "what this run starts from could not be fetched",
        why=why,
        fix="join by the invite of a member that is up, or name your own copy: --base PATH",
    )


async def _reach(peer: PeerId) -> None:
    """They are connected, or they are not to be had."""
