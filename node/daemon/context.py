"""Sets up a daemon's resources. It never imports torch, because a rendezvous does not need it.

The order matters: lock the home, load the keys, claim the ports by opening the transport and the metrics
socket, start port mapping and LAN discovery, and then get the spec, from peers if only its hash is known.
"""

import contextlib
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import structlog
import trio
from blake3 import blake3

from gossamer.common.background import open_service_nursery
from gossamer.common.errors import GossamerError
from gossamer.common.formatting import pluralize
from gossamer.common.limits import Limits
from gossamer.gossip.discovery.address_book import AddressBook, check_address
from gossamer.gossip.discovery.own_addresses import OwnAddresses
from gossamer.gossip.discovery.public.relay_watch import RelayWatch
from gossamer.gossip.discovery.public.relays import PublicRelays, relays_in
from gossamer.gossip.stewards.stewardship import load_decisions
from gossamer.node.daemon.access import check_may_be_listed, check_unlisted, load_swarm_key
from gossamer.node.daemon.control.socket import serve_control
from gossamer.node.daemon.dashboard.local_node import LocalNodeSource
from gossamer.node.daemon.dashboard.server import new_token, serve_dashboard
from gossamer.node.daemon.limit_files import check_limit_files
from gossamer.node.daemon.live_settings import LiveSettings
from gossamer.node.daemon.monitoring.logs import announce
from gossamer.node.daemon.monitoring.metrics_server import listen_for_metrics
from gossamer.node.daemon.network.chosen_ports import ChosenPorts
from gossamer.node.daemon.network.lan import LanSearch
from gossamer.node.daemon.network.port_control import NatPmpRouter, PcpRouter
from gossamer.node.daemon.network.port_mapping import PortMapping, worth_mapping
from gossamer.node.daemon.node_start import NodeStart
from gossamer.node.daemon.startup import Startup
from gossamer.node.data_text import data_text, model_text, shared_text
from gossamer.node.downloads.plan_follower import PlanFollower
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.disk import LocalDisk
from gossamer.node.home.folder import SPEC_FILE, Home
from gossamer.node.peers.contact import parse_bootstrap
from gossamer.node.peers.joining import SpecFetcher
from gossamer.node.rules.following import decided_plan, later_run, no_decisions
from gossamer.node.rules.plans import rank_of, steps_before
from gossamer.node.runs.past_runs import past_run, stored_plan
from gossamer.node.version import VERSION
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.identity.swarm_key import SwarmKey
from gossamer.p2p.libp2p.relay.server import RelayConfig
from gossamer.p2p.libp2p.relay_listening import parse_relay
from gossamer.p2p.libp2p.transport import Libp2pTransport, open_libp2p
from gossamer.p2p.transport import PeerId, PeerInfo
from gossamer.training.spec.run_spec import (
    RunSpec,
    SpecError,
    TooOld,
    check_startable,
    run_bytes,
    spec_from_bytes,
)

MEMBERS_ASKED_MAX = 16

log = structlog.get_logger()
AGENT = f"gossamer/{VERSION}"
PUBLIC_ABOUT = "everybody may join"

OnUp = Callable[["DaemonContext"], Awaitable[None]]
"""Runs alongside a daemon, once it has loaded its model and data."""
LanPeers = trio.MemoryReceiveChannel[PeerInfo]


@dataclass(frozen=True, slots=True, kw_only=True)
class DaemonContext:
    start: NodeStart
    settings: LiveSettings
    limits: Limits
    identity: Identity
    transport: Libp2pTransport
    disk: LocalDisk
    """The run folder."""
    bootstrap: Sequence[str]
    """Those of ``start``, and the member that supplied the spec."""
    allowed: frozenset[PeerId]
    swarm_key: SwarmKey | None
    lan_peers: LanPeers | None
    """Peers discovered on the local network; None if LAN discovery is off."""
    addresses: OwnAddresses
    relays: PublicRelays
    relay_problem: Callable[[], str]
    """Returns the current problem with the public relays or their connections, or an empty string."""
    metrics: trio.SocketListener | None
    startup: Startup
    """Answers on the control socket until the node takes over."""

    @property
    def home(self) -> Home:
        return self.start.home

    @property
    def spec(self) -> RunSpec:
        """The plan whose data the run's folder has."""
        assert self.startup.spec
        return self.startup.spec

    @property
    def config(self) -> NodeConfig:
        """The settings in force, some of which may change while the daemon runs."""
        return self.settings.config

    @property
    def public_bootstrap(self) -> Sequence[str]:
        return self.start.public_bootstrap

    @property
    def listed(self) -> bool:
        """Whether the run is published in the public DHT."""
        return self.config.public and bool(self.public_bootstrap)

    @property
    def about(self) -> str:
        """The description in the swarm's advert; empty if the swarm is not advertised."""
        if self.swarm_key is not None:
            return ""
        return self.config.advertise or (PUBLIC_ABOUT if self.listed else "")


@contextlib.asynccontextmanager
async def open_daemon_context(
    start: NodeStart, startup: Startup | None = None, check_spec: Callable[[RunSpec], None] = lambda _: None
) -> AsyncIterator[DaemonContext]:
    """Open a daemon's resources, or raise GossamerError. ``startup`` answers control requests in the meantime.

    ``check_spec`` may refuse the run, before it replaces the one that the home remembers.
    """
    home, config, limits = start.home, start.config, Limits()
    startup = startup or Startup(config.name, wall_time_s=wall_time_s)
    run, spec, bootstrap = start.run_id, start.spec, start.bootstrap
    with home.lock():
        settings = LiveSettings(start)
        startup.annotate, startup.join_options = settings.annotate, start.join_options
        identity = Identity.load(home.identity_file)
        await check_limit_files(home, run)
        for address in (*config.announce, *filter(parse_relay, config.listen)):  # These are sent to peers.
            check_address(address, chars_max=limits.address_chars_max)
        key_file = home.swarm_key_file(run)
        startup.swarm_key = None if start.ticket else load_swarm_key(key_file)
        startup.ticket, credential = start.ticket, start.ticket or startup.swarm_key
        if credential is not None:
            check_unlisted(key_file, config)
        allowed = frozenset(map(PeerId, config.allow))
        _log_access_rules(key_file if credential else None, allowed)
        state = LocalDisk(home.state_folder)
        ports = await ChosenPorts.load(state, config.listen, may_change_port=start.may_change_port)
        async with (
            open_libp2p(
                identity,
                listen=ports.listen,
                announce=config.announce,
                limits=limits,
                swarm_key=credential,
                wall_time_s=wall_time_s,
                on_admitted=partial(_keep_key, key_file, startup),
                is_stopping=lambda: startup.is_stopping(),
                allowed=allowed,
                relay_config=_relay_terms(config),
                preferred_ports=ports.preferred,
            ) as transport,
            contextlib.AsyncExitStack() as sockets,
            open_service_nursery() as services,
        ):
            services.start_soon(settings.run)
            await ports.save(state, transport.listening)
            startup.peer, startup.run_id = identity.peer, run
            if spec is None and not start.ticket:  # Only a member can exchange a ticket for the key.
                spec = await _stored_spec(home, run)
            startup.transport, startup.spec, startup.bootstrap = transport, spec, bootstrap
            # A user who sets ``announce`` wants no other address guessed.
            addresses = OwnAddresses(transport, () if config.announce else transport.listening)
            startup.own_addresses = addresses
            port_mapping = _port_mapping(home, config, transport, identity)
            if port_mapping is not None:
                port_mapping.report_to(addresses)
                services.start_soon(port_mapping.keep_mapped)
            relays = PublicRelays(
                transport,
                addresses,
                run=startup.first_run_id,
                disk=state,
                rng=random.Random(),
                dht_peers=start.public_bootstrap,
                invited=_invited_relays(bootstrap),
                manual=relays_in(config.listen),
            )
            startup.problem = relay_problem = _start_relays(services, relays, transport)
            await services.start(serve_control, home.control_socket, startup.handlers)
            startup.page_url = None if config.dashboard_port else ""
            if config.dashboard_port:
                # The key is stable across restarts, so that an open dashboard can reconnect.
                key = blake3(identity.sign("dashboard", b"")).hexdigest(16)
                source = LocalNodeSource(startup, LocalDisk(home.run_folder(run)), home.adapt_commands)
                page = partial(
                    serve_dashboard,
                    source,
                    actions=source.actions,
                    adapt_commands=home.adapt_commands,
                    port=config.dashboard_port,
                    key=key,
                    token=new_token(),
                )
                startup.page_url = await services.start(page)
            metrics = None
            if config.metrics_listen is not None:
                metrics = await sockets.enter_async_context(await listen_for_metrics(config.metrics_listen))
            found = None
            if config.lan and not start.ticket:  # Announcements are hidden under the swarm key.
                found = _start_lan_search(services, startup.first_run_id, transport, startup.swarm_key)
            if spec is None:
                newcomer = SpecFetcher(
                    run=run, transport=transport, signer=identity, limits=limits, wall_time_s=wall_time_s
                )
                known = await _known_members(home, run, identity.peer, limits)
                data, spec_source = await newcomer.fetch_spec(
                    [*bootstrap, *known],
                    found,
                    dht=config.dht and credential is None,
                    waits_for_seat=start.waits_for_seat,
                )
                try:
                    spec = spec_from_bytes(data)
                except TooOld as error:
                    error.fixes = [await newcomer.update_to_match(spec_source, AGENT), "then try again"]
                    raise
                if spec.plan:
                    raise SpecError(
                        "the invite names a later plan instead of a run", fix="ask for a new invite"
                    )
                bootstrap = list(dict.fromkeys([*bootstrap, spec_source]))
                follower = PlanFollower(spec, LocalDisk(home.run_folder(run)), identity, lambda: None)
                await follower.ask(transport, PeerId(spec_source.rpartition("/")[2]), limits.call_timeout_s)
            if config.lan and found is None:
                found = _start_lan_search(services, startup.first_run_id, transport, startup.swarm_key)
            # Until now only addresses that the user gave, or that lead to the run they named, were dialled.
            transport.relay_access.may_contact = relays.may_contact
            check_startable(spec)
            check_may_be_listed(spec, config)
            check_spec(spec)
            startup.spec, disk = spec, LocalDisk(home.run_folder(run))
            await disk.write_atomic(SPEC_FILE, run_bytes(spec))
            if later_run(spec, decisions := await load_decisions(disk, no_decisions(spec))):
                await book_with(parse_bootstrap(bootstrap, limits), disk, identity.peer, limits)
                startup.follow_plan()
                await trio.sleep_forever()
            spec = stored_plan(home.run_folder(run), run) or spec
            startup.spec = spec = decided_plan(spec, decisions) or spec
            _announce_run(spec)
            with _as_last_run(home, run, may_return=not rank_of(spec)):
                yield DaemonContext(
                    start=start,
                    settings=settings,
                    limits=limits,
                    identity=identity,
                    transport=transport,
                    disk=disk,
                    bootstrap=bootstrap,
                    allowed=allowed,
                    swarm_key=startup.swarm_key,
                    lan_peers=found,
                    addresses=addresses,
                    relays=relays,
                    relay_problem=relay_problem,
                    metrics=metrics,
                    startup=startup,
                )


def _keep_key(file: Path, startup: Startup, key: SwarmKey) -> None:
    """Store the key that a member has sent, so that this node never needs an invite again."""
    key.store(file)
    startup.swarm_key, startup.ticket = load_swarm_key(file), None


def _start_lan_search(
    services: trio.Nursery, run: bytes, transport: Libp2pTransport, swarm_key: SwarmKey | None
) -> LanPeers:
    search = LanSearch(run=run, peer=transport.local.peer, listening=transport.listening, swarm_key=swarm_key)
    services.start_soon(search.run)
    return search.discovered


def _announce_run(spec: RunSpec) -> None:
    model, data = model_text(spec), data_text(spec)
    rows = [("model", f"{model}, {spec.model.parameters:,} parameters"), ("data", data)]
    brief = rows[:1]
    if not spec.is_custom:
        limit = "up to " if spec.shared_data and spec.shared_data.epochs else ""
        brief.append(
            ("length", f"{limit}{pluralize(steps_before(spec) + spec.train.steps, 'step')} per member")
        )
    if spec.shared_data:
        brief.append(("shared", f"every member downloads {shared_text(spec)}"))
    announce("run spec", rows, brief=brief, run=spec.name, model=model, data=data)


@contextlib.contextmanager
def _as_last_run(home: Home, run: bytes, *, may_return: bool) -> Iterator[None]:
    """Make ``run`` the home's default. If it fails before its first checkpoint, return to a trained run before it."""
    earlier = past_run(home, home.remembered_run()) if may_return else None
    home.remember_run(run)
    try:
        yield
    except Exception:
        failed = past_run(home, run)
        if earlier is not None and earlier.own_step and not (failed and failed.own_step):
            with contextlib.suppress(OSError, GossamerError):
                home.remember_run(earlier.id)
                log.warning(
                    "this home's default is still its earlier run",
                    run=earlier.spec.name,
                    fix="to try the new one again, repeat the whole command",
                )
        raise


async def run_with_status[T](
    home: Home, name: str, spec: RunSpec, work: Callable[[], Awaitable[T]]
) -> T | None:
    """Run ``work`` before a node starts, with its progress in ``gossamer status``. Return None if the user stops it."""
    startup = Startup(name, wall_time_s=wall_time_s)
    startup.run_name = spec.name
    with home.lock(), startup.scope:
        startup.peer = Identity.load(home.identity_file).peer
        async with open_service_nursery() as services:
            await services.start(serve_control, home.control_socket, startup.handlers)
            return await work()
    return None


def wall_time_s() -> float:
    return time.time()  # noqa: TID251 - the one place that reads the wall clock


def _invited_relays(bootstrap: Sequence[str]) -> list[PeerInfo]:
    relays = relays_in(address.rpartition("/p2p/")[0] for address in bootstrap)
    if relays:
        log.info(
            "contacting the relays named in the invite, which see this node's id and IP address",
            activity=True,
            brief=[("relays", "those in the invite see this node's id and IP address")],
            relays=[relay.addresses[0] for relay in relays],
        )
    return relays


def _start_relays(
    services: trio.Nursery, relays: PublicRelays, transport: Libp2pTransport
) -> Callable[[], str]:
    """Start the relay tasks, and return a function that reports their current problem."""
    watch = RelayWatch()
    services.start_soon(relays.run)
    services.start_soon(watch.run, transport)
    return lambda: watch.problem() or relays.problem()


def _relay_terms(config: NodeConfig) -> RelayConfig | None:
    if not config.relay_bytes_per_s_max:
        return None
    return RelayConfig(bytes_per_s_max=config.relay_bytes_per_s_max, wall_time_s=wall_time_s)


def _port_mapping(
    home: Home, config: NodeConfig, transport: Libp2pTransport, identity: Identity
) -> PortMapping | None:
    """Return a port mapping if one is useful. A user who sets ``announce`` has set up forwarding already."""
    if not config.upnp or config.announce:
        return None
    socket = worth_mapping(transport.listening, transport.local.addresses)
    if socket is None:
        return None
    from gossamer.node.daemon.network.upnp import UpnpRouter  # Its libraries are slow to import.

    host, port = socket
    routers = UpnpRouter(host), PcpRouter(host, secret=identity.sign("pcp-nonce", b"")), NatPmpRouter(host)
    return PortMapping(routers, port, LocalDisk(home.state_folder))


def _log_access_rules(key_file: Path | None, allowed: Collection[PeerId]) -> None:
    if key_file is not None:
        log.info("private swarm: only peers with its key can connect", key_file=str(key_file))
    if allowed:
        log.info("allow-list: only the listed peers can connect", peers=len(allowed))


async def book_with(given: Sequence[PeerInfo], disk: LocalDisk, local: PeerId, limits: Limits) -> AddressBook:
    """Store the bootstrap peers at once, because a joiner needs them if it is killed early or follows a change."""
    book = AddressBook(disk, local=local, limits=limits, rng=random.Random())
    await book.load()
    for each in given:
        book.add(each.peer, each.addresses, "bootstrap")
    if given:
        await book.save()
    return book


async def _known_members(home: Home, run: bytes, local: PeerId, limits: Limits) -> list[str]:
    if not home.run_folder(run).exists():
        return []
    book = AddressBook(LocalDisk(home.run_folder(run)), local=local, limits=limits, rng=random.Random())
    await book.load()
    records = [record for peer in book.peers()[-MEMBERS_ASKED_MAX:] if (record := book.get(peer)) is not None]
    return [f"{record.addresses[0]}/p2p/{record.peer}" for record in records if record.addresses]


async def _stored_spec(home: Home, run: bytes) -> RunSpec | None:
    stored = home.run_folder(run) / SPEC_FILE
    if not stored.exists():
        return None
    data = await trio.Path(stored).read_bytes()
    if blake3(data).digest() != run:
        log.warning("the stored run spec is damaged; fetching it from peers", file=str(stored))
        return None
    return spec_from_bytes(data)
