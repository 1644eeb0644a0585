"""Starts, serves and stops a daemon. It never imports torch, because a rendezvous does not need it."""

import os
import signal
from collections.abc import Awaitable, Callable, Sequence

import structlog
import trio

from gossamer.common.system.signals import STOP_SIGNALS, on_hangup
from gossamer.gossip.discovery.connection_manager import ConnectionManager
from gossamer.node.daemon.contact_handlers import ContactHandlers
from gossamer.node.daemon.context import DaemonContext, LanPeers, open_daemon_context, wall_time_s
from gossamer.node.daemon.monitoring.activity import ACTIVITY
from gossamer.node.daemon.monitoring.metrics import MetricsPage
from gossamer.node.daemon.monitoring.metrics_server import serve_metrics
from gossamer.node.daemon.network.budget_keeper import BudgetKeeper
from gossamer.node.daemon.node_start import NodeStart, PlanChanged
from gossamer.node.daemon.process.service_manager import ServiceManager
from gossamer.node.daemon.process.signals import StopSignals
from gossamer.node.daemon.public_run import public_run
from gossamer.node.daemon.startup import Startup
from gossamer.node.downloads.meter import HubMeter
from gossamer.node.home.disk import LocalDisk
from gossamer.node.home.folder import Home
from gossamer.node.peers.contact import Contact, LocalPeer
from gossamer.node.status import NodeStatus
from gossamer.training.spec.run_spec import RunSpec

DaemonMain = Callable[[DaemonContext], Awaitable[bool]]
"""A daemon's main function, called once its resources are open. Returns whether it handed over."""


log = structlog.get_logger()


def run_daemon(home: Home, main: Callable[[], Awaitable[bool]]) -> bool:
    """Run ``main`` in a new event loop and return its result. File system errors become HomeError."""
    with home.translate_errors():
        return trio.run(main, strict_exception_groups=True)


async def start_daemon(
    start: NodeStart, main: DaemonMain, check_spec: Callable[[RunSpec], None] = lambda _: None
) -> bool:
    """Open the daemon's resources and run ``main``. Return whether it handed over, or raise GossamerError.

    ``check_spec`` may refuse the run. Raises PlanChanged if the start must be repeated for another plan.
    """
    startup = Startup(start.config.name, wall_time_s=wall_time_s)
    with startup.scope:
        async with open_daemon_context(start, startup, check_spec) as context:
            startup.handed_over = await main(context)
    if startup.is_following:
        raise PlanChanged(start.run_id)
    return startup.handed_over


async def serve_daemon(
    peer: LocalPeer,
    context: DaemonContext,
    *,
    kind: str,
    make_handlers: Callable[[Callable[[], None]], ContactHandlers],
    status_text: Callable[[], str],
    background: Sequence[Callable[[], Awaitable[None]]] = (),
) -> bool:
    """Run ``peer`` and the side services until it stops. Return whether it handed over.

    ``kind`` names it in the log. ``make_handlers(stop_now)`` builds its control handlers, ``status_text``
    returns a one-line status for the service manager, and ``background`` lists further tasks to run.
    """
    contact = peer.contact
    keeper = await _load_budget(contact, context)
    async with trio.open_nursery() as nursery:
        commands = make_handlers(nursery.cancel_scope.cancel)
        nursery.start_soon(handle_stop_signals, peer.stop, nursery.cancel_scope)
        context.startup.take_over(commands.handlers())
        context.startup.is_stopping = lambda: peer.is_stopping
        if context.metrics is not None:
            nursery.start_soon(_serve_status, context.metrics, commands.snapshot)
        if context.lan_peers is not None:
            nursery.start_soon(_follow_lan, context.lan_peers, contact.connections)
        contact.reachability.use(context.addresses)
        _attach_relays(contact, context)
        if context.listed:
            nursery.start_soon(public_run(contact, context).run)
        await nursery.start(keeper.run)
        addresses = context.transport.local.addresses
        log.info(f"{kind} up", peer=contact.local, run=context.spec.name, addresses=addresses)
        if context.start.on_up is not None:
            nursery.start_soon(context.start.on_up, context)
        for work in background:
            nursery.start_soon(work)
        ACTIVITY.on_change = None  # From now on, asking for more time would delay the watchdog.
        nursery.start_soon(ServiceManager(os.environ, pid=os.getpid()).run, status_text)
        await peer.run()
        nursery.cancel_scope.cancel()
    await keeper.finish()
    context.startup.is_following = contact.is_following
    return commands.handed_over


def _attach_relays(contact: Contact, context: DaemonContext) -> None:
    """Connect the public relays, which have been running since startup, to the newly built node."""
    contact.connections.relay_problem = context.relay_problem
    context.relays.needed = lambda: (
        contact.reachability.reach != "public" and not contact.reputation.pause_reason
    )
    context.relays.is_member = lambda peer: contact.book.get(peer) is not None
    context.relays.on_member(lambda record: contact.connections.add_hint(record, "bootstrap"))


async def handle_stop_signals(stop: Callable[[], None], scope: trio.CancelScope) -> None:
    """Call ``stop`` on the first signal to stop, and cancel ``scope`` on a later one."""
    with trio.open_signal_receiver(*STOP_SIGNALS) as signals:
        ending = StopSignals()
        async for _ in signals:
            match ending.classify(trio.current_time()):
                case "at once":
                    scope.cancel()
                case "duplicate":
                    continue
            # A closing terminal may send several SIGHUPs, which must not interrupt the shutdown.
            on_hangup(signal.SIG_IGN)
            log.info("stopping; press Ctrl-C again to stop immediately", brief=True)
            stop()


async def _serve_status(listener: trio.SocketListener, get_status: Callable[[], NodeStatus]) -> None:
    page = MetricsPage(get_status)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(page.watch_lag)
        nursery.start_soon(serve_metrics, listener, page.text)
        log.info("metrics served", address=listener.socket.getsockname()[:2])


async def _load_budget(contact: Contact, context: DaemonContext) -> BudgetKeeper:
    """Return the keeper of the traffic limits for ``contact``. The caller must run it and then call ``finish``."""
    keeper = BudgetKeeper(
        contact,
        config=lambda: context.config,
        disk=LocalDisk(context.home.state_folder),
        wall_time_s=wall_time_s,
        meter=HubMeter.of(context.home),
    )
    await keeper.load()
    return keeper


async def _follow_lan(lan_peers: LanPeers, connections: ConnectionManager) -> None:
    async for record in lan_peers:
        connections.add_hint(record, "lan")
