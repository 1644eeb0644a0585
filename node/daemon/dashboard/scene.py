"""From the statuses of one node or several to what the page draws: who is there, who is linked to whom, what is wrong.

Pure functions. Nodes that are watched say everything of themselves; of all others it is known what those say of them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

import msgspec
from msgspec.structs import replace

from gossamer.gossip.presence.names import member_label
from gossamer.node.status import Newcomer, NodeStatus, PeerStatus, steps_text

NODES_MAX = 200
"""In the picture; of a larger swarm it shows those that are connected or advanced, and says how many it leaves out."""
GONE = ("gone", "left", "banned", "killed", "died")


@dataclass(frozen=True, slots=True)
class Watched:
    """A node that can be asked, and what it last said."""

    name: str
    state: str
    """Its phase, or how it ended."""
    status: NodeStatus | None
    alone: bool = False
    """Trains without exchanging anything, for comparison."""
    advice: str = ""
    """What it waits for and what to type, while it waits for members."""

    @property
    def key(self) -> str:
        """What the page knows it by."""
        return self.status.peer if self.status is not None else self.name

    @property
    def up(self) -> bool:
        """Whether what it said is still so."""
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
    """The last with it, as others saw it."""
    watched: bool = False
    alone: bool = False
    speed: float = 0.0
    sent: int = 0
    received: int = 0


class Link(msgspec.Struct, frozen=True, omit_defaults=True):
    """A connection between two nodes, by their keys."""

    a: str
    b: str
    relay: str = ""
    """Who carries it, if it is not direct."""


class Problem(msgspec.Struct, frozen=True):
    """What stands in a node's way, and what to type."""

    name: str
    text: str


class Scene(msgspec.Struct, frozen=True, kw_only=True):
    """All that the page shows of one moment. What no node has said yet is nothing."""

    phase: str
    dots: list[Dot]
    left_out: int
    """Nodes that are not in the picture."""
    links: list[Link]
    problems: list[Problem]
    run: str = ""
    doing: str = ""
    """How far a node is that is about to start."""
    progress: str = ""
    """The steps taken, in words."""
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


def scene_of(seen: Sequence[Watched]) -> Scene:
    """What ``seen`` say, put together."""
    others = sorted(_others(seen), key=lambda dot: (dot.health != "up", -dot.step, dot.key))
    dots = [*map(_dot, seen), *others]
    shown = {dot.key for dot in dots[:NODES_MAX]}
    scene = Scene(
        phase=next((watched.state for watched in sorted(seen, key=lambda each: not each.up)), "starting"),
        dots=dots[:NODES_MAX],
        left_out=max(0, len(dots) - NODES_MAX),
        links=[link for link in _links(seen) if {link.a, link.b} <= shown],
        problems=list(_problems(seen)),
    )
    statuses = [watched.status for watched in seen if watched.status is not None]
    if not statuses:
        return scene
    first = next((each.status for each in seen if each.up and each.status is not None), statuses[0])
    return replace(
        scene,
        run=first.run_name,
        doing=first.doing,
        progress=steps_text(step, first.steps_total) if (step := max(each.step for each in statuses)) else "",
        waiting=next((each.advice for each in seen if each.advice), ""),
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


def _dot(watched: Watched) -> Dot:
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


def _others(seen: Sequence[Watched]) -> Iterable[Dot]:
    """Members that cannot be asked, each as it was heard of last."""
    asked = {watched.key for watched in seen}
    heard: dict[str, PeerStatus] = {}
    for _, peer in _told(seen):
        if peer.peer not in asked and (
            peer.peer not in heard or peer.heard_s_ago < heard[peer.peer].heard_s_ago
        ):
            heard[peer.peer] = peer
    dots = {peer.peer: _heard_dot(peer) for peer in heard.values()}
    for _, newcomer in _newcomers(seen):
        if newcomer.peer not in asked:
            name = member_label(newcomer.peer, newcomer.name)
            dots[newcomer.peer] = Dot(key=newcomer.peer, name=name, state=newcomer.stage, health="joining")
    return dots.values()


def _newcomers(seen: Sequence[Watched]) -> Iterator[tuple[str, Newcomer]]:
    for watched in seen:
        if watched.up and watched.status is not None:
            for newcomer in watched.status.newcomers:
                yield watched.key, newcomer


def _heard_dot(peer: PeerStatus) -> Dot:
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


def _links(seen: Sequence[Watched]) -> Iterable[Link]:
    """Each once, although both ends tell of it."""
    gone = {watched.key for watched in seen if not watched.up}
    links: dict[frozenset[str], Link] = {}
    for key, peer in _told(seen):
        if peer.connected and peer.peer not in gone:
            links.setdefault(frozenset((key, peer.peer)), Link(key, peer.peer, peer.relay or ""))
    for key, newcomer in _newcomers(seen):
        links.setdefault(frozenset((key, newcomer.peer)), Link(key, newcomer.peer))
    return links.values()


def _told(seen: Sequence[Watched]) -> Iterator[tuple[str, PeerStatus]]:
    """Who says what of whom."""
    for watched in seen:
        if watched.up and watched.status is not None:
            for peer in watched.status.peers:
                yield watched.key, peer


def _problems(seen: Sequence[Watched]) -> Iterator[Problem]:
    for watched in seen:
        if watched.up and watched.status is not None:
            for text in watched.status.problems:
                yield Problem(watched.name, text)
