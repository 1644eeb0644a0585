"""Pure functions that turn node statuses into what the dashboard draws: nodes, connections and problems.

Monitored nodes report their own status. All other members are drawn from what the monitored nodes know about them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

import msgspec
from msgspec.structs import replace

from gossamer.gossip.presence.names import member_label
from gossamer.node.status import JoiningPeer, NodeStatus, PeerStatus, steps_text

NODES_MAX = 200
"""The most nodes drawn. In a larger swarm, those that are up and furthest ahead are drawn and the rest are counted."""
GONE = ("gone", "left", "banned", "killed", "died")


@dataclass(frozen=True, slots=True)
class MonitoredNode:
    """A monitored node and its last status."""

    name: str
    state: str
    """Its phase, or how it ended."""
    status: NodeStatus | None
    alone: bool = False
    """True for a baseline node that trains without exchanging anything."""
    advice: str = ""
    """While the node waits for members: how many are ready, and the command to run."""

    @property
    def key(self) -> str:
        """The node's id in the dashboard."""
        return self.status.peer if self.status is not None else self.name

    @property
    def up(self) -> bool:
        """True if the node is running, so that its status is current."""
        return self.status is not None and self.state.partition(" ")[0] not in GONE


class Dot(msgspec.Struct, frozen=True, kw_only=True):
    """One node in the picture."""

    key: str
    name: str
    state: str
    health: str
    """up, joining, silent or gone."""
    step: int = 0
    loss: float | None = None
    heard_s_ago: float = 0.0
    problem: str = ""
    """The last problem that other nodes had with it."""
    watched: bool = False
    alone: bool = False
    speed: float = 0.0
    sent: int = 0
    received: int = 0


class SceneEdge(msgspec.Struct, frozen=True, omit_defaults=True):
    """A connection between two nodes, by their keys."""

    a: str
    b: str
    relay: str = ""
    """The relay that carries the connection; empty if it is direct."""


class NodeProblem(msgspec.Struct, frozen=True):
    name: str
    text: str


class Scene(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that the dashboard shows at one moment. Fields that no node has reported yet are zero or empty."""

    phase: str
    dots: list[Dot]
    left_out: int
    """The number of nodes that are not drawn."""
    links: list[SceneEdge]
    problems: list[NodeProblem]
    run: str = ""
    doing: str = ""
    """The current activity of a node that is starting."""
    progress: str = ""
    """The step count as text."""
    waiting: str = ""
    """The ready members and the next command, while training is on hold for more members."""
    private: bool = False
    steps_total: int = 0
    unit: str = "byte"
    model: str = ""
    merges: int = 0
    uptime_s: float = 0.0
    sent: int = 0
    received: int = 0
    sent_today: int = 0
    received_today: int = 0


def scene_of(nodes: Sequence[MonitoredNode]) -> Scene:
    others = sorted(_others(nodes), key=lambda dot: (dot.health != "up", -dot.step, dot.key))
    dots = [*map(_dot, nodes), *others]
    shown = {dot.key for dot in dots[:NODES_MAX]}
    scene = Scene(
        phase=next((watched.state for watched in sorted(nodes, key=lambda each: not each.up)), "starting"),
        dots=dots[:NODES_MAX],
        left_out=max(0, len(dots) - NODES_MAX),
        links=[link for link in _links(nodes) if {link.a, link.b} <= shown],
        problems=list(_problems(nodes)),
    )
    statuses = [watched.status for watched in nodes if watched.status is not None]
    if not statuses:
        return scene
    first = next((each.status for each in nodes if each.up and each.status is not None), statuses[0])
    return replace(
        scene,
        run=first.run_name,
        doing=first.doing,
        progress=steps_text(step, first.steps_total) if (step := max(each.step for each in statuses)) else "",
        waiting=next((each.advice for each in nodes if each.advice), ""),
        private=first.private,
        steps_total=first.steps_total,
        unit=first.unit,
        model=_model(first),
        merges=max(status.last_merge.height if status.last_merge else 0 for status in statuses),
        uptime_s=first.uptime_s,
        sent=sum(status.bytes_sent for status in statuses),
        received=sum(status.bytes_received for status in statuses),
        sent_today=sum(status.bytes_sent_today for status in statuses),
        received_today=sum(status.bytes_received_today for status in statuses),
    )


def _model(status: NodeStatus) -> str:
    trained = status.parameters_trained
    part = "" if trained is None else f"{trained:,} of "
    return f"{part}{status.parameters:,} parameters" if status.parameters else ""


def _dot(watched: MonitoredNode) -> Dot:
    status = watched.status
    if status is None:
        return Dot(key=watched.key, name=watched.name, state=watched.state, health="silent", watched=True)
    return Dot(
        key=watched.key,
        name=watched.name,
        state=watched.state,
        health="up" if watched.up else "gone",
        step=status.step,
        loss=status.loss,
        watched=True,
        alone=watched.alone,
        speed=status.tokens_per_s if watched.up else 0.0,
        sent=status.bytes_sent,
        received=status.bytes_received,
    )


def _others(nodes: Sequence[MonitoredNode]) -> Iterable[Dot]:
    """Return dots for the members that are not monitored, each from the most recent report about it."""
    monitored = {watched.key for watched in nodes}
    latest: dict[str, PeerStatus] = {}
    for _, peer in _reported_peers(nodes):
        if peer.peer not in monitored and (
            peer.peer not in latest or peer.heard_s_ago < latest[peer.peer].heard_s_ago
        ):
            latest[peer.peer] = peer
    dots = {peer.peer: _peer_dot(peer) for peer in latest.values()}
    for _, newcomer in _newcomers(nodes):
        if newcomer.peer not in monitored:
            name = member_label(newcomer.peer, newcomer.name)
            dots[newcomer.peer] = Dot(key=newcomer.peer, name=name, state=newcomer.stage, health="joining")
    return dots.values()


def _newcomers(nodes: Sequence[MonitoredNode]) -> Iterator[tuple[str, JoiningPeer]]:
    for watched in nodes:
        if watched.up and watched.status is not None:
            for newcomer in watched.status.newcomers:
                yield watched.key, newcomer


def _peer_dot(peer: PeerStatus) -> Dot:
    health = {"alive": "up", "suspect": "silent"}.get(peer.state, "gone")
    return Dot(
        key=peer.peer,
        name=member_label(peer.peer, peer.name),
        state=peer.phase or peer.state,
        health=health,
        step=peer.step,
        loss=peer.loss,
        heard_s_ago=round(peer.heard_s_ago, 1),
        problem=peer.last_problem,
    )


def _links(nodes: Sequence[MonitoredNode]) -> Iterable[SceneEdge]:
    """Return each connection once, even if both ends report it."""
    gone = {watched.key for watched in nodes if not watched.up}
    links: dict[frozenset[str], SceneEdge] = {}
    for key, peer in _reported_peers(nodes):
        if peer.connected and peer.peer not in gone:
            links.setdefault(frozenset((key, peer.peer)), SceneEdge(key, peer.peer, peer.relay or ""))
    for key, newcomer in _newcomers(nodes):
        links.setdefault(frozenset((key, newcomer.peer)), SceneEdge(key, newcomer.peer))
    return links.values()


def _reported_peers(nodes: Sequence[MonitoredNode]) -> Iterator[tuple[str, PeerStatus]]:
    """Yield (key of the reporting node, peer status) pairs."""
    for watched in nodes:
        if watched.up and watched.status is not None:
            for peer in watched.status.peers:
                yield watched.key, peer


def _problems(nodes: Sequence[MonitoredNode]) -> Iterator[NodeProblem]:
    for watched in nodes:
        if watched.up and watched.status is not None:
            for text in watched.status.problems:
                yield NodeProblem(watched.name, text)
