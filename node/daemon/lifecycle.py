"""A daemon's life, the same for a node that trains and for a rendezvous: it starts, is asked and told things, and ends.

Owns the order of these, and what runs beside whoever lives here: signals, the control socket's answers, Prometheus, the
local network, the router, the day's budget, the service manager. Never imports torch: a rendezvous needs none.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Awaitable, Callable, Sequence

import structlog
import trio

from gossamer.gossip.discovery.connection_manager import Links
from gossamer.node.contact import Contact
from gossamer.node.daemon.contact_handlers import ContactCommands
from gossamer.node.daemon.context import DaemonContext, Found, open_surroundings, wall_time_s
from gossamer.node.daemon.monitoring.metrics import MetricsPage
from gossamer.node.daemon.monitoring.metrics_server import serve_metrics
from gossamer.node.daemon.network.daily_budget import BudgetKeeper
from gossamer.node.daemon.process.service_manager import ServiceManager
from gossamer.node.daemon.process.signals import EndSignals
from gossamer.node.daemon.public_run import public_run
from gossamer.node.daemon.startup import Startup
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.disk import LocalDisk
from gossamer.node.home.folder import Home
from gossamer.node.status import NodeStatus
from gossamer.training.spec.run_spec import RunSpec

Live = Callable[[DaemonContext], Awaitable[bool]]
"""What a daemon does once it has all that it needs; returns whether it handed over."""

log = structlog.get_logger()


def run_daemon(home: Home, life: Callable[[], Awaitable[bool]]) -> bool:
    """What ``life``, that of a daemon in ``home``, comes to in an event loop of its own."""
    with home.explaining():
        return trio.run(life, strict_exception_groups=True)


async def live_from_start(
    home: Home,
    config: NodeConfig,
    live: Live,
    *,
    spec: RunSpec | None,
    run: bytes | None,
    bootstrap: Sequence[str],
    entrances: Sequence[str] = (),
) -> bool:
    """Have a daemon ``live`` until it is told to stop.

    The run is given by its ``spec``, or by its id ``run``, whose spec is then taken from disk or from the ``bootstrap``
    peers (multiaddrs that end in ``/p2p/<peer id>``). ``entrances`` are nodes of libp2p's public DHT, in which
    relays are looked for and a public run is listed. Returns whether the daemon handed over to a process that is to go
    on in this home. Raises GossamerError for whatever the user can mend.
    """
    startup = Startup(config.name, wall_time_s=wall_time_s)
    with startup.scope:
        async with open_surroundings(
            home, config, spec=spec, run=run, bootstrap=bootstrap, entrances=entrances, startup=startup
        ) as context:
            return await live(context)
    return startup.handed_over


async def live_among_people(
    contact: Contact,
    context: DaemonContext,
    *,
    kind: str,
    commands_of: Callable[[Callable[[], None]], ContactCommands],
    in_words: Callable[[], str],
    beside: Sequence[Callable[[], Awaitable[None]]] = (),
) -> bool:
    """Let ``contact``, of that ``kind``, live until it is stopped; returns whether it handed over.

    ``commands_of(stop_now)``: what people may ask of it. ``in_words``: how it is. ``beside``: what else runs meanwhile.
    """
    keeper = await _keep_budget(contact, context)
    async with trio.open_nursery() as nursery:
        commands = commands_of(nursery.cancel_scope.cancel)
        nursery.start_soon(obey_signals, contact.stop, nursery.cancel_scope)
        context.startup.take_over(commands.handlers())
        if context.metrics is not None:
            nursery.start_soon(_serve_status, context.metrics, commands.snapshot)
        if context.found is not None:
            nursery.start_soon(_follow_lan, context.found, contact.links)
        contact.reachability.use(context.addresses)
        _attach_relays(contact, context)
        if context.listed:
            nursery.start_soon(public_run(contact, context).keep_told)
        await nursery.start(keeper.run)
        addresses = context.transport.local.addresses
        log.info(f"{kind} up", peer=contact.local, run=context.spec.name, addresses=addresses)
        for work in beside:
            nursery.start_soon(work)
        nursery.start_soon(ServiceManager(os.environ, pid=os.getpid()).keep_told, in_words)
        await contact.run()
        nursery.cancel_scope.cancel()
    await keeper.finish()
    return commands.handed_over


def _attach_relays(contact: Contact, context: DaemonContext) -> None:
    """Connect the public relays, which have been kept since the start, with the node that exists now."""
    contact.links.relay_problem = context.relay_problem
    context.relays.needed = lambda: contact.reachability.reach != "public" and not contact.ledger.resting
    context.relays.is_member = lambda peer: contact.book.record(peer) is not None
    context.relays.on_member(lambda record: contact.links.try_soon(record, "bootstrap"))


async def obey_signals(stop: Callable[[], None], scope: trio.CancelScope) -> None:
    """First SIGINT or SIGTERM: ``stop``. Later: end at once, by ``scope``. SIGHUP is whoever's that set up the log."""
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
        ending = EndSignals()
        async for _ in signals:
            match ending.heard(trio.current_time()):
                case "at once":
                    scope.cancel()
                case "stop already said":
                    continue
            # A terminal that closes may say so several times, and none of them is a person in a hurry.
            signal.signal(signal.SIGHUP, signal.SIG_IGN)
            log.info("stopping; once more to stop at once")
            stop()


async def _serve_status(listener: trio.SocketListener, look: Callable[[], NodeStatus]) -> None:
    """Tell Prometheus what ``look()`` says, until cancelled."""
    page = MetricsPage(look)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(page.watch_lag)
        nursery.start_soon(serve_metrics, listener, page.text)
        log.info("metrics served", address=listener.socket.getsockname()[:2])


async def _keep_budget(contact: Contact, context: DaemonContext) -> BudgetKeeper:
    """Who counts what ``contact`` moves in a day, and has it rest; to be run and finished."""
    file = context.home.day_traffic_file
    keeper = BudgetKeeper(
        contact,
        upload_bytes_max=context.config.upload_bytes_per_day_max,
        download_bytes_max=context.config.download_bytes_per_day_max,
        disk=LocalDisk(file.parent),
        path=file.name,
        wall_time_s=wall_time_s,
    )
    await keeper.load()
    return keeper


async def _follow_lan(found: Found, links: Links) -> None:
    """Try whoever the local network announces, until cancelled."""
    async for record in found:
        links.try_soon(record, "lan")
