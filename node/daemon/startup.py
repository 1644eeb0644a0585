"""A node before it is one: while what it starts from is on its way, it says how far it is, and can be stopped.

Owns what the control socket answers until there is a node, which then answers in its place (``take_over``). What is
logged while a node starts says how far it is, so the current activity is its status. Never imports torch.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import trio
from msgspec.structs import replace

from gossamer.common.errors import GossamerError
from gossamer.gossip.discovery.own_addresses import OwnAddresses
from gossamer.node.daemon.control.replies import make_invite, show_spec
from gossamer.node.daemon.control.socket import (
    METHODS,
    GetDashboard,
    GetSpec,
    GetStatus,
    Handler,
    HandOver,
    MakeInvite,
    NoDaemon,
    Stop,
)
from gossamer.node.daemon.lobby import Lobby
from gossamer.node.daemon.monitoring.activity import ACTIVITY
from gossamer.node.params import Params
from gossamer.node.status import WITHOUT_MODEL, NodeStatus
from gossamer.p2p.identity.swarm_key import SwarmKey
from gossamer.p2p.transport import PeerId, Transport
from gossamer.training.spec.run_spec import RunSpec


class Startup:
    """What there is to say and to do before there is a node. Whoever starts it fills in what it knows by then."""

    def __init__(self, name: str, *, wall_time_s: Callable[[], float]) -> None:
        self.peer = PeerId("")
        self.run_id = b""
        self.run_name = ""
        self.spec: RunSpec | None = None
        self.swarm_key: SwarmKey | None = None
        self.transport: Transport | None = None
        self.bootstrap: Sequence[str] = ()
        """Addresses that it was told of itself."""
        self.own_addresses: OwnAddresses | None = None
        """What the node announces; None until it listens."""
        self.problem: Callable[[], str] = lambda: ""
        """What stands in the way of starting, if anything."""
        self.lobby: Lobby | None = None
        self.page_url: str | None = None
        """Where its page is; empty where it has none, None before that is known."""
        self.scope = trio.CancelScope()
        """Around all that is done to start; cancelled when somebody asks to stop."""
        self.handed_over = False
        """Whether that was for another process to go on."""
        self.handlers: dict[str, Handler] = {
            **dict.fromkeys(METHODS, self.decline),
            "status": self.status,
            "stop": self.stop,
            "hand_over": self.hand_over,
            "invite": self.invite,
            "dashboard": self.dashboard,
            "spec": self.show_spec,
        }
        """By method name, for ``serve_control``."""
        self._name = name
        self._wall_time_s = wall_time_s
        self._began_s = trio.current_time()

    def take_over(self, handlers: Mapping[str, Handler]) -> None:
        """There is a node, and from now on it answers. The page stays where it is."""
        self.handlers.clear()
        self.handlers.update({**handlers, "dashboard": self.dashboard})

    async def decline(self, _: Params) -> None:
        """Raises NoDaemon."""
        raise _not_yet()

    async def status(self, _: GetStatus) -> NodeStatus:
        """How far it is."""
        spec = self.spec
        traffic = None if self.transport is None else self.transport.traffic()
        problem = self.problem()
        status = replace(
            WITHOUT_MODEL,
            peer=self.peer,
            name=self._name,
            pid=os.getpid(),
            uptime_s=trio.current_time() - self._began_s,
            addresses=self._own_addresses(),
            run_id=self.run_id.hex(),
            run_name=self.run_name if spec is None else spec.name,
            private=self.swarm_key is not None,
            phase="starting",
            doing=ACTIVITY.text or "loading the model",
            problem=problem,
            problems=[problem] if problem else [],
            parameters=0 if spec is None else spec.model.parameters,
            steps_total=0 if spec is None else spec.train.steps,
            bytes_sent=0 if traffic is None else traffic.bytes_sent,
            bytes_received=0 if traffic is None else traffic.bytes_received,
            refusals={} if traffic is None else dict(traffic.connections_refused),
        )
        return status if self.lobby is None else self.lobby.added_to(status)

    async def stop(self, _: Stop) -> dict[str, Any]:
        """Give up starting; there is nothing to write yet."""
        self.scope.cancel()
        return {}

    async def hand_over(self, _: HandOver) -> dict[str, Any]:
        """The same, for another process to go on."""
        self.handed_over = True
        self.scope.cancel()
        return {"settled": True}

    async def invite(self, request: MakeInvite) -> dict[str, Any]:
        """One line that lets others join, who wait until this node is up. Raises NoDaemon while nothing listens."""
        if not self.known_addresses():
            raise _not_yet()
        return make_invite(self, request, self._wall_time_s)

    def known_addresses(self) -> Sequence[str]:
        """Of this node, and of whom it was told itself."""
        return [*self._own_addresses()[:1], *self.bootstrap]

    def _own_addresses(self) -> list[str]:
        here = () if self.transport is None else self.transport.local.addresses
        return [f"{address}/p2p/{self.peer}" for address in here]

    async def dashboard(self, _: GetDashboard) -> dict[str, Any]:
        """Where the page about this node is. Raises GossamerError where there is none."""
        if self.page_url is None:
            raise _not_yet()
        if not self.page_url:
            raise GossamerError(
                "this node has no page to look at",
                why="dashboard_port is 0, or no port was to be had when it started",
                fix="set dashboard_port = 4180 in config.toml, and start the node again    or look here: gossamer top",
            )
        return {"url": self.page_url}

    async def show_spec(self, _: GetSpec) -> dict[str, Any]:
        """The run spec. Raises NoDaemon while it is on its way."""
        if self.spec is None:
            raise _not_yet()
        return show_spec(self.spec)


def _not_yet() -> NoDaemon:
    return NoDaemon(
        "the node is still starting",
        why=ACTIVITY.text or "what it starts from is on its way",
        fix="see how far it is: gossamer status    then try again",
    )
