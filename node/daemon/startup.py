"""Answers control requests while a node starts, so that users can watch and stop it. It never imports torch."""

import os
from collections.abc import Callable, Mapping, Sequence
from typing import Any, cast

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
from gossamer.node.data_text import model_text
from gossamer.node.history.earlier_plans import EarlierPlans
from gossamer.node.history.run_history import RunHistory
from gossamer.node.params import Params
from gossamer.node.rules.plans import changes_of
from gossamer.node.status import EMPTY_STATUS, NodeStatus
from gossamer.p2p.identity.swarm_key import SwarmKey, Ticket
from gossamer.p2p.transport import PeerId, Transport
from gossamer.training.spec.run_spec import RunSpec, first_run_id


class Startup:
    """The control handlers used before the node exists. The startup code fills in attributes as they become known."""

    def __init__(self, name: str, *, wall_time_s: Callable[[], float]) -> None:
        self.peer = PeerId("")
        self.run_id = b""
        self.run_name = ""
        self.spec: RunSpec | None = None
        self.swarm_key: SwarmKey | None = None
        self.ticket: Ticket | None = None
        """Set until a member has exchanged it for the swarm key."""
        self.transport: Transport | None = None
        self.bootstrap: Sequence[str] = ()
        self.own_addresses: OwnAddresses | None = None
        """None until the node listens."""
        self.problem: Callable[[], str] = lambda: ""
        """Returns the problem that is delaying startup, or an empty string."""
        self.annotate: Callable[[NodeStatus], NodeStatus] = lambda status: status
        """Adds what the daemon knows to every status, before and after the node takes over."""
        self.join_options = ""
        """What follows an invite in the command that joins with it, each word after a space."""
        self.lobby: Lobby | None = None
        self.history: RunHistory | None = None
        self.page_url: str | None = None
        """The dashboard's URL; empty if there is no dashboard, and None until that is known."""
        self.scope = trio.CancelScope()
        """Encloses the startup. A stop request cancels it."""
        self.is_stopping: Callable[[], bool] = lambda: self.scope.cancel_called
        self.handed_over = self.is_following = self.is_over = False
        self.handlers: dict[str, Handler] = {
            **dict.fromkeys(METHODS, self.decline),
            "status": self.status,
            "stop": self.stop,
            "hand_over": self.hand_over,
            "invite": self.invite,
            "dashboard": self.dashboard,
            "spec": self.show_spec,
        }
        self._name = name
        self._wall_time_s = wall_time_s
        self._began_s = trio.current_time()

    @property
    def first_run_id(self) -> bytes:
        return self.run_id if self.spec is None else first_run_id(self.spec)

    def follow_plan(self) -> None:
        """End the startup, because it is for an outdated plan."""
        self.is_following = not self.is_stopping()
        self.scope.cancel()

    def take_over(self, handlers: Mapping[str, Handler]) -> None:
        async def status(request: GetStatus) -> NodeStatus:
            return self.annotate(cast(NodeStatus, await handlers["status"](request)))

        async def invite(request: MakeInvite) -> dict[str, Any]:
            return self._with_options(await handlers["invite"](request))

        self.is_over = True
        self.handlers.clear()
        self.handlers.update({**handlers, "status": status, "invite": invite, "dashboard": self.dashboard})

    def _with_options(self, answer: Any) -> dict[str, Any]:
        return {**answer, "join_options": self.join_options}

    async def decline(self, _: Params) -> None:
        raise _not_yet()

    async def status(self, _: GetStatus) -> NodeStatus:
        spec = self.spec
        traffic = None if self.transport is None else self.transport.traffic()
        problem = self.problem()
        status = replace(
            EMPTY_STATUS,
            peer=self.peer,
            name=self._name,
            pid=os.getpid(),
            uptime_s=trio.current_time() - self._began_s,
            addresses=self._own_addresses(),
            run_id=self.run_id.hex(),
            first_run_id=self.first_run_id.hex(),
            run_name=self.run_name if spec is None else spec.name,
            model="" if spec is None else model_text(spec),
            private=bool(self.swarm_key or self.ticket),
            phase="starting",
            doing=ACTIVITY.text or "loading the model",
            problem=problem,
            problems=[problem] if problem else [],
            parameters=0 if spec is None else spec.model.parameters,
            steps_total=0 if spec is None or spec.is_custom else spec.train.steps,
            bytes_sent=0 if traffic is None else traffic.bytes_sent,
            bytes_received=0 if traffic is None else traffic.bytes_received,
            refusals={} if traffic is None else dict(traffic.connections_refused),
        )
        if spec is not None and changes_of(spec):
            history = RunHistory()
            history.plans = EarlierPlans.of(spec)
            status = history.whole(status)
        return self.annotate(status if self.lobby is None else self.lobby.annotate(status))

    async def stop(self, _: Stop) -> dict[str, Any]:
        """Cancel the startup. There is nothing to save yet."""
        self.scope.cancel()
        return {}

    async def hand_over(self, _: HandOver) -> dict[str, Any]:
        self.handed_over = True
        self.scope.cancel()
        return {"settled": True}

    async def invite(self, request: MakeInvite) -> dict[str, Any]:
        """Return an invite, usable once this node is up. Raises NoDaemon until it has an address and any key."""
        if self.ticket or not self.known_addresses():
            raise _not_yet()
        return self._with_options(make_invite(self, request, self._wall_time_s))

    def known_addresses(self) -> Sequence[str]:
        return [*self._own_addresses()[:1], *self.bootstrap]

    def _own_addresses(self) -> list[str]:
        here = () if self.transport is None else self.transport.local.addresses
        return [f"{address}/p2p/{self.peer}" for address in here]

    async def dashboard(self, _: GetDashboard) -> dict[str, Any]:
        """Return the dashboard's URL. Raises GossamerError if there is no dashboard."""
        if self.page_url is None:
            raise _not_yet()
        if not self.page_url:
            raise GossamerError(
                "this node has no dashboard",
                why="dashboard_port is 0, or no port was free when the node started",
                fix=["set dashboard_port = 4180 in config.toml and restart the node", "or use: gossamer top"],
            )
        return {"url": self.page_url.partition("#")[0], "control_url": self.page_url}

    async def show_spec(self, _: GetSpec) -> dict[str, Any]:
        """Return the run spec. Raises NoDaemon while it is being fetched."""
        if self.spec is None:
            raise _not_yet()
        return show_spec(self.spec)


def _not_yet() -> NoDaemon:
    return NoDaemon(
        "the node is still starting",
        why=ACTIVITY.text or "it is fetching the base model",
        fix=["check its progress: gossamer status", "then try again"],
    )
