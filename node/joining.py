"""A newcomer: knows a run's id, perhaps somebody's address, and asks around until it has the run's spec.

Owns the order of asking: everybody it is told of, whoever the local network announces, and, where one of them follows
another run, the hash table by way of that one. Believes nobody: the spec is what the run id is the hash of.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import structlog
import trio

from gossamer.common.background import open_service_nursery
from gossamer.common.errors import (
    CallRefused,
    GossamerError,
    NotAllowed,
    OtherRun,
    PeerUnreachable,
    ProtocolUnsupported,
    SwarmKeyMismatch,
)
from gossamer.common.limits import Limits
from gossamer.gossip.address_ranges import scope_of, widest_scope
from gossamer.gossip.discovery.dht.client import DhtSearch
from gossamer.gossip.discovery.dht.routing_table import run_key
from gossamer.gossip.discovery.dht.service import HINTS_MAX
from gossamer.gossip.discovery.join_queries import fetch_spec
from gossamer.gossip.discovery.messages import ProviderRecord
from gossamer.gossip.discovery.transient_connections import Visits
from gossamer.gossip.reputation import PeerLedger
from gossamer.node.contact import bootstrap_records
from gossamer.p2p.identity.keys import Signer
from gossamer.p2p.libp2p.relay.client import split_circuit
from gossamer.p2p.transport import PeerId, PeerRecord, Transport

LAN_WAIT_S = 15.0
"""For somebody on the local network who knows the run, where only its id is known here."""
STARTING_ATTEMPTS, STARTING_RETRY_S = 40, 1.5
"""A minute for a peer that is up and answers nothing yet, because it is just starting itself."""
DHT_WAIT_S, DHT_RETRY_S = 60.0, 2.0
"""For the hash table, and between two lookups there."""
PROGRESS_S = 4.0

log = structlog.get_logger()


class Newcomer:
    """Asks for the spec of ``run``; ``transport`` is its own and nothing else uses it yet."""

    def __init__(
        self,
        *,
        run: bytes,
        transport: Transport,
        signer: Signer,
        limits: Limits,
        wall_time_s: Callable[[], float],
    ) -> None:
        self._run = run
        self._transport = transport
        self._limits = limits
        self._visits = Visits(transport, guests_max=0)
        self._elsewhere: list[PeerRecord] = []
        """Those who have answered that they follow another run."""
        self._search = DhtSearch(
            transport=transport,
            visits=self._visits,
            signer=signer,
            ledger=PeerLedger(),
            limits=limits,
            wall_time_s=wall_time_s,
            seeds=lambda: self._elsewhere,
        )
        self._answer: tuple[bytes, str] | None = None
        self._failures: list[str] = []
        self._silent = False
        """Whether somebody did not answer at all."""
        self._connected = False
        """Whether any peer answered, if only to refuse the connection."""

    async def fetch_spec(
        self, bootstrap: Sequence[str], found: trio.MemoryReceiveChannel[PeerRecord] | None, *, dht: bool
    ) -> tuple[bytes, str]:
        """The canonical bytes of the spec, and the full address of who gave it: the first of all to answer.

        ``found``: whom the local network announces. Raises PeerUnreachable, OtherRun where nobody
        else answered, or AddressError.
        """
        records = bootstrap_records(bootstrap, self._limits)
        if records and found is None and all(each.peer == self._transport.local.peer for each in records):
            raise PeerUnreachable(
                "that is the address of this node itself, by its key",
                why="the invite was made in this home, or in one that this home is a copy of, key included",
                fix="give a copy a key of its own: gossamer keys renew    then use the invite again",
            )
        async with open_service_nursery() as services:
            services.start_soon(self._log_progress)
            await self._ask_all(records, found, dht)
        if self._answer is None and self._elsewhere and not self._silent:
            raise OtherRun(
                "whoever answered takes part in another run",
                why="; ".join(self._failures),
                fix="check the run id, or ask a member of the run for a fresh invite",
            )
        if self._answer is None and records and not self._connected:
            raise _unreachable(records, self._failures)
        if self._answer is None:
            nobody = (
                "no bootstrap address was given" if found is None else "nobody on the local network has it"
            )
            raise PeerUnreachable(
                "nobody could be reached who knows this run",
                why="; ".join(self._failures) or nobody,
                fix="check the run id, the addresses and the firewall, or ask for a fresh invite",
            )
        return self._answer

    async def _ask_all(
        self, records: Sequence[PeerRecord], found: trio.MemoryReceiveChannel[PeerRecord] | None, dht: bool
    ) -> None:
        async with trio.open_nursery() as nursery:
            for record in records:
                nursery.start_soon(self._ask_until_up, nursery, self._without_own_address(record), dht)
            if found is not None:
                with trio.move_on_after(LAN_WAIT_S):
                    async for record in found:
                        nursery.start_soon(self._ask_until_up, nursery, record, False)

    def _without_own_address(self, record: PeerRecord) -> PeerRecord:
        """Homes share private addresses: dialling the inviter's may reach this node, with a misleading error."""
        own = [each for each in self._transport.local.addresses if split_circuit(each) is None]
        others = tuple(
            each for each in record.addresses if each not in own or scope_of(each) != "local-network"
        )
        return PeerRecord(record.peer, others or record.addresses)

    async def _log_progress(self) -> None:
        began_s = trio.current_time()
        while True:
            await trio.sleep(PROGRESS_S)
            event = "connected; waiting for the run spec" if self._connected else "trying to reach a member"
            log.info(event, waited_s=round(trio.current_time() - began_s))

    async def _ask_until_up(self, nursery: trio.Nursery, record: PeerRecord, dht: bool) -> None:
        """Ask somebody who may be of the run, and if it is of another, with ``dht``, the hash table."""
        for attempt in range(1, STARTING_ATTEMPTS + 1):
            try:
                await self._transport.connect(record)
                self._connected = True
                await self._ask(nursery, record)
            except GossamerError as error:
                if isinstance(error, ProtocolUnsupported) and attempt < STARTING_ATTEMPTS:
                    await trio.sleep(STARTING_RETRY_S)
                    continue
                self._failures.append(f"{self._full_address(record)}: {error.what}")
                self._connected |= isinstance(error, SwarmKeyMismatch | NotAllowed)
                if not isinstance(error, CallRefused) or error.code != "wrong-run":
                    self._silent = True
                    return
                self._elsewhere.append(record)
                if dht and len(self._elsewhere) == 1:
                    nursery.start_soon(self._search_table, nursery)
            return

    async def _search_table(self, nursery: trio.Nursery) -> None:
        hints = 0

        def found(record: ProviderRecord) -> None:
            nonlocal hints
            hints += 1
            if hints <= HINTS_MAX:
                nursery.start_soon(
                    self._ask_provider, nursery, PeerRecord(PeerId(record.peer), tuple(record.addresses))
                )

        with trio.move_on_after(DHT_WAIT_S):
            while True:
                hints = 0
                log.info("looking for the run in the hash table", nodes=len(self._search.table))
                await self._search.find(run_key(self._run), found)
                await trio.sleep(DHT_RETRY_S)
        named = "nobody answered whom the hash table names" if hints else "the hash table names nobody"
        self._failures.append(named)

    async def _ask_provider(self, nursery: trio.Nursery, record: PeerRecord) -> None:
        try:
            async with self._visits.visit(record):
                await self._ask(nursery, record)
        except GossamerError as error:
            log.debug("a provider did not answer", peer=record.peer, error=error.what)

    async def _ask(self, nursery: trio.Nursery, record: PeerRecord) -> None:
        """Ask a connected peer; the first answer ends all asking. Raises GossamerError."""
        data = await fetch_spec(
            self._transport, record.peer, self._run, timeout_s=self._limits.call_timeout_s
        )
        self._answer = data, self._full_address(record)
        nursery.cancel_scope.cancel()

    def _full_address(self, record: PeerRecord) -> str:
        return f"{self._transport.dialled(record.peer) or record.addresses[0]}/p2p/{record.peer}"


def _unreachable(records: Sequence[PeerRecord], failures: Sequence[str]) -> PeerUnreachable:
    """The error for addresses none of which accepted a connection, with the most likely cause."""
    addresses = [address for record in records for address in record.addresses]
    ask = "ask the inviter to check that the node runs and who can use its invite; there: gossamer invite"
    match widest_scope(addresses):
        case "this-machine":
            cause = "all addresses are loopback addresses, which work only on the inviter's machine"
        case "local-network":
            cause = "all addresses are private, and work only inside the inviter's local network"
        case "overlay":
            cause = "the addresses work only inside the inviter's overlay network, such as Tailscale"
            ask = f"join that network and try again    or {ask}"
        case "ipv6":
            cause = (
                "the only public addresses are IPv6: this machine may lack IPv6, or a firewall blocks them"
            )
        case "anyone" if any(map(split_circuit, addresses)):
            cause = "the inviter's node has stopped, or no longer uses the relays in its invite"
        case "anyone":
            cause = "the inviter's node has stopped, its address has changed, or its port is not forwarded"
    return PeerUnreachable(
        f"nobody could be reached who knows this run: {cause}", why="; ".join(failures), fix=ask
    )
