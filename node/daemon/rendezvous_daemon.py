"""The entry point of ``gossamer run --bootstrap-only``. It never imports torch, so it runs on very small machines."""

import random
from functools import partial

import structlog
import trio
from msgspec.structs import replace

from gossamer.common.errors import GossamerError
from gossamer.node.daemon.contact_handlers import ContactHandlers
from gossamer.node.daemon.context import AGENT, DaemonContext, wall_time_s
from gossamer.node.daemon.control.replies import describe_contact, describe_member
from gossamer.node.daemon.control.socket import METHODS, Handler
from gossamer.node.daemon.lifecycle import run_daemon, serve_daemon, start_daemon
from gossamer.node.daemon.node_start import NodeStart
from gossamer.node.params import Params
from gossamer.node.peers.contact import Contact
from gossamer.node.peers.rendezvous import Rendezvous
from gossamer.node.runtime import ContactOptions
from gossamer.node.status import NodeStatus

log = structlog.get_logger()


def run_rendezvous(start: NodeStart) -> bool:
    """Run a rendezvous until it is stopped. Return whether it handed over, or raise GossamerError."""
    return run_daemon(start.home, partial(start_daemon, start, serve_rendezvous))


async def serve_rendezvous(context: DaemonContext) -> bool:
    config = context.config
    contact = Contact(
        transport=context.transport,
        disk=context.disk,
        signer=context.identity,
        rng=random.Random(),
        options=ContactOptions(
            agent=AGENT,
            bootstrap=context.bootstrap,
            limits=context.limits,
            allowed=context.allowed,
            swarm_key=context.swarm_key,
            dht=config.dht and context.swarm_key is None,
            advertise=context.about,
        ),
        spec=context.spec,
        wall_time_s=wall_time_s,
    )
    rendezvous = Rendezvous(contact)
    handed_over = await serve_daemon(
        rendezvous,
        context,
        kind="rendezvous",
        make_handlers=partial(RendezvousHandlers, rendezvous, config.name),
        status_text=lambda: contact.current_problem() or "rendezvous",
    )
    log.info("rendezvous down")
    return handed_over


class RendezvousHandlers(ContactHandlers):
    def handlers(self) -> dict[str, Handler]:
        return dict.fromkeys(METHODS, self.decline) | super().handlers() | {"wait_saved": self.wait_saved}

    async def wait_saved(self, _: Params) -> dict[str, bool]:
        return {"has_steps": False}

    async def decline(self, _: Params) -> None:
        raise GossamerError(
            "this is a rendezvous: it holds no model",
            why="it was started with --bootstrap-only, so it only introduces members to each other",
            fix="use a node that trains; to list them: gossamer peers",
        )

    def snapshot(self) -> NodeStatus:
        contact = self._contact
        return replace(
            describe_contact(contact, self._name),
            phase="rendezvous",
            problem=contact.current_problem(),
            problems=contact.problems(),
            peers=[
                describe_member(contact, member) for member in contact.members.members(trio.current_time())
            ],
        )
