"""The real world around a rendezvous: what ``gossamer run --bootstrap-only`` calls.

Owns its composition, and what a person may ask of it. Never imports torch, so that the smallest machine will do.
"""

from __future__ import annotations

import os
import random
from collections.abc import Sequence
from functools import partial

import structlog
import trio
from msgspec.structs import replace

from gossamer.common.errors import GossamerError
from gossamer.node.daemon.contact_handlers import ContactCommands
from gossamer.node.daemon.context import AGENT, DaemonContext, wall_time_s
from gossamer.node.daemon.control.replies import describe_member
from gossamer.node.daemon.control.socket import METHODS, Handler
from gossamer.node.daemon.lifecycle import live_among_people, live_from_start, run_daemon
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.node.params import Params
from gossamer.node.rendezvous import Rendezvous
from gossamer.node.runtime import ContactOptions
from gossamer.node.status import WITHOUT_MODEL, NodeStatus
from gossamer.training.spec.run_spec import RunSpec

log = structlog.get_logger()


def run_rendezvous(
    home: Home,
    config: NodeConfig,
    *,
    spec: RunSpec | None = None,
    run: bytes | None = None,
    bootstrap: Sequence[str] = (),
    entrances: Sequence[str] = (),
) -> bool:
    """Run a rendezvous until it is told to stop. All else is as ``live_from_start`` says."""
    life = partial(
        live_from_start, home, config, live_with, spec=spec, run=run, bootstrap=bootstrap, entrances=entrances
    )
    return run_daemon(home, life)


async def live_with(context: DaemonContext) -> bool:
    """The life of a rendezvous. Returns whether it handed over."""
    config = context.config
    rendezvous = Rendezvous(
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
    handed_over = await live_among_people(
        rendezvous,
        context,
        kind="rendezvous",
        commands_of=partial(RendezvousCommands, rendezvous, config.name),
        in_words=lambda: rendezvous.current_problem() or "rendezvous",
    )
    log.info("rendezvous down")
    return handed_over


class RendezvousCommands(ContactCommands):
    """The handlers of one rendezvous."""

    def handlers(self) -> dict[str, Handler]:
        """By method name, for ``serve_control``; what needs a model is declined."""
        return dict.fromkeys(METHODS, self.decline) | super().handlers()

    async def decline(self, _: Params) -> None:
        """Raises GossamerError."""
        raise GossamerError(
            "this is a rendezvous: it holds no model",
            why="started with --bootstrap-only it introduces the members of a run to each other, and no more",
            fix="ask a node that trains; which there are: gossamer peers",
        )

    def snapshot(self) -> NodeStatus:
        """Everything there is to know about it now."""
        rendezvous, now_s = self._contact, trio.current_time()
        transport = rendezvous.transport
        traffic = transport.traffic()
        return replace(
            WITHOUT_MODEL,
            peer=rendezvous.local,
            name=self._name,
            pid=os.getpid(),
            uptime_s=now_s - rendezvous.began_s,
            addresses=[f"{address}/p2p/{rendezvous.local}" for address in transport.local.addresses],
            reach=rendezvous.reachability.reach,
            relays=[*rendezvous.reachability.relays],
            mapped=[*rendezvous.reachability.mapped],
            run_id=rendezvous.run_id.hex(),
            run_name=rendezvous.spec.name,
            private=rendezvous.swarm_key is not None,
            phase="rendezvous",
            problem=rendezvous.current_problem(),
            problems=rendezvous.problems(),
            steps_total=rendezvous.spec.train.steps,
            bytes_sent=traffic.bytes_sent,
            bytes_received=traffic.bytes_received,
            bytes_sent_today=rendezvous.bytes_sent_today,
            bytes_received_today=rendezvous.bytes_received_today,
            peers=[describe_member(rendezvous, member) for member in rendezvous.members.members(now_s)],
            refusals=rendezvous.refusals(),
        )
