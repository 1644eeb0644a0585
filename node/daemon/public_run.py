"""Lists a public run in libp2p's public DHT, and finds other members and other runs there.

The DHT gives only hints, and nothing waits for it. Its traffic counts toward the daily data budget.
"""

import math
import random
from collections.abc import Callable, Sequence

import structlog
import trio

from gossamer.gossip.discovery.dht.known_nodes import KnownNodes
from gossamer.gossip.discovery.public.bootstrap import IF_SILENT, resolve_bootstrap_peers
from gossamer.gossip.discovery.public.dht_client import PublicDhtClient, is_global_address
from gossamer.gossip.discovery.public.runs import PUBLIC_RUNS, key_of_run
from gossamer.node.daemon.context import DaemonContext
from gossamer.node.peers.contact import Contact
from gossamer.p2p.libp2p.transport import Libp2pTransport
from gossamer.p2p.transport import PeerInfo

POLL_S = 5.0
REPUBLISH_S_MIN, REPUBLISH_S_MAX = 30.0, 20 * 60.0
"""Bounds of the republishing interval. DHT nodes need to keep a provider's addresses for only 30 minutes."""
ADDRESSES_WAIT_S, PENDING_POLL_S = 20.0, 0.1
"""The first publication waits this long at most for the router and the relays, so that it has their addresses."""
SESSION_S = 90.0
WATCH_S = 30.0
"""A node that is looking for members asks one holder of the run's records this often. A lookup costs far more."""
RUNS_ASKED = 8
"""How many members of other public runs to ask for adverts after each publication."""

log = structlog.get_logger()


def public_run(contact: Contact, context: DaemonContext) -> PublicRun:
    return PublicRun(
        contact,
        transport=context.transport,
        public_bootstrap=context.public_bootstrap,
        known=context.relays.known_nodes,
        rng=random.Random(),
    )


class PublicRun:
    def __init__(
        self,
        contact: Contact,
        *,
        transport: Libp2pTransport,
        public_bootstrap: Sequence[str],
        known: KnownNodes,
        rng: random.Random,
    ) -> None:
        self._contact = contact
        self._transport = transport
        self._public_bootstrap = public_bootstrap
        self._rng = rng
        self._table = PublicDhtClient(lambda record: contact.connections.add_hint(record, "bootstrap"), known)
        self._key = key_of_run(contact.first_run_id)
        self._holders: list[PeerInfo] = []
        """The DHT nodes closest to the run's key."""
        self._is_silent = False
        self._others: list[PeerInfo] = []
        """Providers of the key that all public runs share."""

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_published)
            nursery.start_soon(self._watch_members)

    async def _watch_members(self) -> None:
        while True:
            await trio.sleep(WATCH_S)
            is_wanted = self._contact.connections.is_searching() and not self._contact.reputation.pause_reason
            if is_wanted and self._holders:
                holder = self._rng.choice(self._holders)
                await self._table.ask(
                    self._transport.relay_access.public, holder, self._key, self._add_member
                )

    def _add_member(self, info: PeerInfo) -> None:
        self._contact.connections.add_hint(info, "dht")

    async def _keep_published(self) -> None:
        """Publish on address changes and before expiry, and retry with backoff after a failure or while alone."""
        with trio.move_on_after(ADDRESSES_WAIT_S):
            while self._contact.own_addresses.pending:  # noqa: ASYNC110 - a plain set has no event
                await trio.sleep(PENDING_POLL_S)
        published: tuple[str, ...] = ()
        retry_s, last_s, stored = REPUBLISH_S_MIN, -math.inf, False
        while True:
            addresses = self._transport.local.addresses
            if addresses != published:
                retry_s = REPUBLISH_S_MIN
            settled = stored and addresses == published and self._contact.connections.neighbours
            due = trio.current_time() - last_s > (REPUBLISH_S_MAX if settled else retry_s)
            if due and not self._contact.reputation.pause_reason:
                stored = await self._publish(addresses)
                published, last_s = addresses, trio.current_time()
                retry_s = REPUBLISH_S_MIN if self._is_silent else min(2 * retry_s, REPUBLISH_S_MAX)
            await trio.sleep(POLL_S)

    async def _publish(self, addresses: tuple[str, ...]) -> bool:
        """Publish once, and return whether any DHT node received a record."""
        asked = holders = 0
        self._others = []
        # A relay is a DHT node too, and may send a circuit over any connection that has our id.
        public_transport = self._transport.relay_access.public

        async def provide(key: bytes, on_provider: Callable[[PeerInfo], None]) -> None:
            nonlocal asked, holders, addresses
            closest = await self._table.find(public_transport, bootstrap_peers, key, on_provider)
            asked += len(closest)
            if key == self._key:
                self._holders = closest
            if any(
                is_global_address(each) for node in (*bootstrap_peers, *closest) for each in node.addresses
            ):
                # Do not publish LAN addresses to the internet, where they are useless.
                addresses = tuple(filter(is_global_address, addresses))
            accepted = await self._table.provide(
                public_transport, key, closest if addresses else (), addresses
            )
            holders += accepted

        with trio.move_on_after(SESSION_S):
            bootstrap_peers = await resolve_bootstrap_peers(self._public_bootstrap)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(provide, self._key, self._add_member)
                nursery.start_soon(provide, PUBLIC_RUNS, self._others.append)
        if holders:
            log.info("run listed in the public DHT", nodes=holders, addresses=addresses)
        elif asked:
            log.info(
                "the run will be listed in the public DHT once this node has a public address", brief=True
            )
        elif not self._is_silent:
            log.warning(
                "cannot list the run: no node of the public DHT answered",
                tried=self._public_bootstrap,
                fix="; ".join(IF_SILENT),
            )
        self._is_silent = not asked
        await self._fetch_other_adverts()
        return holders > 0

    async def _fetch_other_adverts(self) -> None:
        """Collect the adverts of other public runs to pass them on, and warn if one has this run's name."""
        adverts = self._contact.adverts
        assert adverts is not None, "a public run is advertised"
        for record in self._rng.sample(self._others, min(RUNS_ASKED, len(self._others))):
            await adverts.ask(record)
        for run in adverts.table.runs_named(self._contact.spec.name) - {self._contact.first_run_id.hex()}:
            log.warning(
                "another swarm has the same name; users who join by name must choose by run id",
                name=self._contact.spec.name,
                other=run,
                this=self._contact.first_run_id.hex(),
            )
