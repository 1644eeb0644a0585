"""Fetches a run's spec from peers. No peer is trusted: the run id is the hash of the spec.

Bootstrap peers and peers on the local network are asked concurrently. A bootstrap peer that belongs to
another run serves as an entry to the DHT.
"""

from collections.abc import Callable, Sequence

import structlog
import trio

from gossamer.common.background import open_service_nursery
from gossamer.common.errors import (
    CallRefused,
    GossamerError,
    InviteError,
    InviteExpired,
    NotAllowed,
    OtherRun,
    PeerUnreachable,
    ProtocolUnsupported,
    SwarmKeyMismatch,
    TransportError,
)
from gossamer.common.limits import Limits
from gossamer.gossip.address_ranges import scope_of, widest_scope
from gossamer.gossip.discovery.dht.client import DhtClient
from gossamer.gossip.discovery.dht.routing_table import run_key
from gossamer.gossip.discovery.dht.service import HINTS_MAX
from gossamer.gossip.discovery.join_queries import fetch_spec, send_hello
from gossamer.gossip.discovery.messages import ProviderRecord
from gossamer.gossip.discovery.transient_connections import TransientConnections
from gossamer.gossip.discovery.versions import update_command
from gossamer.gossip.presence.messages import DOWNLOADING, LOADING
from gossamer.gossip.presence.poller import ask_presence
from gossamer.gossip.reputation import PeerReputation
from gossamer.node.peers.contact import parse_bootstrap
from gossamer.p2p.circuits import split_circuit
from gossamer.p2p.identity.keys import Signer
from gossamer.p2p.transport import PeerId, PeerInfo, Transport

LAN_WAIT_S = 15.0
STARTING_S, STARTING_RETRY_S = 60.0, 1.5
"""How long to retry a peer that accepts connections, but gives no sign of being a member."""
LOADING_S_MAX = 6 * 3600.0
"""The same for a member that reports that it is downloading or loading its model."""
DHT_WAIT_S, DHT_RETRY_S = 60.0, 2.0
"""Total time for the DHT search, and the pause between two lookups."""
SEAT_WAIT_S, SEAT_RETRY_S = 24 * 3600.0, 60.0
PROGRESS_S, LOADING_PROGRESS_S = 4.0, 30.0

log = structlog.get_logger()


class SpecFetcher:
    """Fetches the spec of ``run``. Nothing else may be using ``transport`` yet."""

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
        self._transient = TransientConnections(transport, inbound_max=0)
        self._other_run_peers: list[PeerInfo] = []
        self._search = DhtClient(
            transport=transport,
            transient=self._transient,
            signer=signer,
            reputation=PeerReputation(),
            limits=limits,
            wall_time_s=wall_time_s,
            seeds=lambda: self._other_run_peers,
        )
        self._answer: tuple[bytes, str] | None = None
        self._failures: list[str] = []
        self._any_failed = False
        """True if a peer failed for any reason other than belonging to another run."""
        self._connected = False
        """True if any peer answered, even if only to refuse the connection."""
        self._is_expired = False
        """True if a member has found that the invite has expired."""
        self._refused_by: list[PeerInfo] = []
        """The last member that has said that the swarm is full, if any."""
        self._member_stage = ""
        """DOWNLOADING or LOADING, once a member has reported that it is starting."""

    async def fetch_spec(
        self,
        bootstrap: Sequence[str],
        lan_peers: trio.MemoryReceiveChannel[PeerInfo] | None,
        *,
        dht: bool,
        waits_for_seat: bool = False,
    ) -> tuple[bytes, str]:
        """Return the spec's canonical bytes and the full address of the first peer that supplied them.

        Raises OtherRun if all peers belong to another run, and otherwise InviteError, PeerUnreachable or AddressError.
        """
        infos = parse_bootstrap(bootstrap, self._limits)
        if infos and lan_peers is None and all(each.peer == self._transport.local.peer for each in infos):
            raise PeerUnreachable(
                "the address points to this node itself: it has the same key",
                why="the invite was created in this home, or this home is a copy of the inviter's",
                fix=["if it is a copy, give it a new key: gossamer keys renew", "then use the invite again"],
            )
        async with open_service_nursery() as services:
            services.start_soon(self._log_progress)
            await self._ask_all(infos, lan_peers, dht)
        if self._refused_by and waits_for_seat:
            await self._wait_for_seat(infos, dht)
        if self._answer is None and self._refused_by:
            raise PeerUnreachable(
                "this swarm is full",
                why=f"a run has room for {self._limits.merging_members_max} members, because more would slow its merges"
                " and add little",
                fix=["wait for a seat: add --wait", "or look for another swarm: gossamer swarms"],
            )
        if self._answer is None and self._is_expired:
            raise InviteError(
                "the invite has expired",
                why="; ".join(self._failures),
                fix="ask for a new one; there: gossamer invite",
            )
        if self._answer is None and self._other_run_peers and not self._any_failed:
            raise OtherRun(
                "every peer that answered belongs to another run",
                why="; ".join(self._failures),
                fix="check the run id, or ask a member of the run for a fresh invite",
            )
        if self._answer is None and infos and not self._connected:
            raise _unreachable(infos, self._failures)
        if self._answer is None:
            reason = (
                "no bootstrap address was given"
                if lan_peers is None
                else "no member was found on the local network"
            )
            raise PeerUnreachable(
                "cannot reach any member of this run",
                why="; ".join(self._failures) or reason,
                fix="check the run id, the addresses and the firewall, or ask for a fresh invite",
            )
        return self._answer

    async def _wait_for_seat(self, infos: Sequence[PeerInfo], dht: bool) -> None:
        with trio.move_on_after(SEAT_WAIT_S):
            while self._answer is None:
                log.info("the swarm is full; waiting for a seat", activity=True)
                await trio.sleep(SEAT_RETRY_S)
                self._failures.clear()
                self._other_run_peers.clear()
                await self._ask_all(list(dict.fromkeys([*infos, *self._refused_by])), None, dht)

    async def update_to_match(self, address: str, agent: str) -> str:
        """Return the command that installs the version of the member at ``address``, or else the newest."""
        (member,) = parse_bootstrap([address], self._limits)
        try:
            theirs = (
                await send_hello(self._transport, member.peer, self._run, agent, limits=self._limits)
            ).agent
        except GossamerError as error:  # A refusal names the version too.
            theirs = error.what
        return update_command(theirs, agent)

    async def _ask_all(
        self, infos: Sequence[PeerInfo], lan_peers: trio.MemoryReceiveChannel[PeerInfo] | None, dht: bool
    ) -> None:
        async with trio.open_nursery() as nursery:
            for info in infos:
                nursery.start_soon(self._ask_until_up, nursery, self._without_own_address(info), dht)
            if lan_peers is not None:
                with trio.move_on_after(LAN_WAIT_S):
                    async for info in lan_peers:
                        nursery.start_soon(self._ask_until_up, nursery, info, False)

    def _without_own_address(self, info: PeerInfo) -> PeerInfo:
        """Drop our own LAN address: households reuse private addresses, so dialling it gives a misleading error."""
        own = [each for each in self._transport.local.addresses if split_circuit(each) is None]
        others = tuple(
            each for each in info.addresses if each not in own or scope_of(each) != "local-network"
        )
        return PeerInfo(info.peer, others or info.addresses)

    async def _log_progress(self) -> None:
        began_s = trio.current_time()
        while True:
            await trio.sleep(PROGRESS_S)
            waited_s = round(trio.current_time() - began_s)
            if self._member_stage:
                event = f"waiting for a member that is still {self._member_stage} the model"
                log.info(event, activity=True, waited_s=waited_s)
                await trio.sleep(LOADING_PROGRESS_S - PROGRESS_S)
            else:
                event = (
                    "connected; waiting for the run spec" if self._connected else "trying to reach a member"
                )
                log.info(event, activity=not self._connected, waited_s=waited_s)

    async def _ask_until_up(self, nursery: trio.Nursery, info: PeerInfo, dht: bool) -> None:
        """Ask one peer for the spec. If it belongs to another run and ``dht`` is set, search the DHT through it."""
        try:
            await self._ask_while_starting(nursery, info)
        except GossamerError as error:
            self._failures.append(f"{self._full_address(info)}: {error.what}")
            self._connected |= isinstance(error, SwarmKeyMismatch | NotAllowed)
            self._is_expired |= isinstance(error, InviteExpired)
            if not isinstance(error, CallRefused) or error.code != "wrong-run":
                self._any_failed = True
                return
            self._other_run_peers.append(info)
            if dht and len(self._other_run_peers) == 1:
                nursery.start_soon(self._search_dht, nursery)

    async def _ask_while_starting(self, nursery: trio.Nursery, info: PeerInfo) -> None:
        """A member serves the spec only once its model is loaded, but its presence before. Raises GossamerError."""
        began_s = heard_s = trio.current_time()
        while trio.current_time() - began_s < LOADING_S_MAX:
            try:
                await self._transport.connect(info)
                self._connected = True
                return await self._ask(nursery, info)
            except TransportError as error:
                # A member that is known to be loading may be too busy to answer for a while.
                is_starting = isinstance(error, ProtocolUnsupported) or heard_s > began_s
                if is_starting and await self._is_loading(info.peer):
                    heard_s = trio.current_time()
                elif not is_starting or trio.current_time() - heard_s >= STARTING_S:
                    raise
            await trio.sleep(STARTING_RETRY_S)
        raise PeerUnreachable(f"it is still loading its model after {LOADING_S_MAX / 3600:g} hours")

    async def _is_loading(self, peer: PeerId) -> bool:
        try:
            presence = await ask_presence(self._transport, peer, self._run, self._limits)
        except GossamerError:
            return False
        self._member_stage = DOWNLOADING if presence.stage == DOWNLOADING else LOADING
        return True

    async def _search_dht(self, nursery: trio.Nursery) -> None:
        hints = 0

        def on_provider(record: ProviderRecord) -> None:
            nonlocal hints
            hints += 1
            if hints <= HINTS_MAX:
                nursery.start_soon(
                    self._ask_provider, nursery, PeerInfo(PeerId(record.peer), tuple(record.addresses))
                )

        with trio.move_on_after(DHT_WAIT_S):
            while True:
                hints = 0
                log.info("looking for the run in the DHT", activity=True, nodes=len(self._search.table))
                await self._search.find(run_key(self._run), on_provider)
                await trio.sleep(DHT_RETRY_S)
        self._failures.append(
            "no member listed in the DHT answered" if hints else "the DHT lists no member of this run"
        )

    async def _ask_provider(self, nursery: trio.Nursery, info: PeerInfo) -> None:
        try:
            async with self._transient.connect(info):
                await self._ask(nursery, info)
        except GossamerError as error:
            log.debug("a provider did not answer", peer=info.peer, error=error.what)

    async def _ask(self, nursery: trio.Nursery, info: PeerInfo) -> None:
        """Ask a connected peer. The first answer cancels all other requests. Raises GossamerError."""
        reply = await fetch_spec(self._transport, info.peer, self._run, timeout_s=self._limits.call_timeout_s)
        if reply.is_full:
            self._refused_by = [info]
            raise CallRefused("full", "the swarm is full")
        self._answer = reply.spec, self._full_address(info)
        nursery.cancel_scope.cancel()

    def _full_address(self, info: PeerInfo) -> str:
        return f"{self._transport.dialled(info.peer) or info.addresses[0]}/p2p/{info.peer}"


def _unreachable(infos: Sequence[PeerInfo], failures: Sequence[str]) -> PeerUnreachable:
    """Return the error for the case that no address accepted a connection, with the most likely cause."""
    addresses = [address for info in infos for address in info.addresses]
    ask = (
        "ask the inviter, or any other member whose node is running, for a new invite; there: gossamer invite"
    )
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
    return PeerUnreachable(f"cannot reach any member of this run: {cause}", why="; ".join(failures), fix=ask)
