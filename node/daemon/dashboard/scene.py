"""Pure functions that turn node statuses into what the dashboard draws: nodes, connections and problems.

Monitored nodes report their own status. All other members are drawn from what the monitored nodes know about them.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass

import msgspec
from msgspec.structs import replace

from gossamer.gossip.presence.names import member_label
from gossamer.node.description.rows import Row, status_rows, stored_rows
from gossamer.node.description.texts import member_state, next_point_text, parameters_text, run_progress_text
from gossamer.node.history.loss_curves import LossCurve
from gossamer.node.status import (
    HeldOutCurve,
    JoiningPeer,
    NodeStatus,
    PeerStatus,
    RunResult,
    SourceResult,
    device_text,
    remaining_text,
)

NODES_MAX = 200
"""The most nodes drawn. In a larger swarm, those that are up and furthest ahead are drawn and the rest are counted."""
GONE = ("gone", "left", "banned", "killed", "died")


@dataclass(frozen=True, slots=True)
class MonitoredNode:
    name: str
    state: str
    """Its phase, or how it ended."""
    status: NodeStatus | None
    alone: bool = False
    """True for a baseline node that trains without exchanging anything."""
    curves: Mapping[str, LossCurve] | None = None
    """The members' loss curves, if the node records them. They reach back across restarts."""
    actions: Sequence[str] = ()
    """The buttons to show."""
    export: str = ""
    """The command that exports the result."""
    examples: int = 0
    """How many held-out examples the result has."""
    is_stored: bool = False
    """True if the status was read from the home of a stopped node."""
    measured: str = ""
    """How far the measurement of the result has come."""

    @property
    def key(self) -> str:
        return self.status.peer if self.status is not None else self.name

    @property
    def up(self) -> bool:
        return self.status is not None and self.state.partition(" ")[0] not in GONE


class Dot(msgspec.Struct, frozen=True, kw_only=True):
    key: str
    name: str
    state: str
    health: str
    """up, joining, silent, left (it stopped cleanly) or gone."""
    step: int = 0
    loss: float | None = None
    heard_s_ago: float = 0.0
    problem: str = ""
    """The last problem that other nodes had with it."""
    watched: bool = False
    alone: bool = False
    device: str = ""
    version: str = ""
    speed: float = 0.0
    sent: int = 0
    received: int = 0


class SceneEdge(msgspec.Struct, frozen=True, omit_defaults=True):
    a: str
    b: str
    relay: str = ""
    """The relay that carries the connection; empty if it is direct."""


class ShownRow(msgspec.Struct, frozen=True):
    """A row of ``node.description``. Among several monitored nodes, a warning's label is its node's name."""

    kind: str
    label: str
    text: str
    quote: str = ""
    after: str = ""


class Figure(msgspec.Struct, frozen=True):
    label: str
    before: str
    after: str
    verdict: str


class Contributor(msgspec.Struct, frozen=True, kw_only=True):
    key: str
    name: str
    tokens: int | None
    merges: int
    share: float


class Scene(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that the dashboard shows at one moment. Fields that no node has reported yet are zero or empty."""

    phase: str
    dots: list[Dot]
    left_out: int
    links: list[SceneEdge]
    rows: list[ShownRow]
    commands: dict[str, str]
    """Those that the page suggests by itself, as they are typed for this home."""
    run: str = ""
    run_id: str = ""
    """The page starts afresh when it changes. A change of plan keeps it."""
    """True while the node leaves a plan."""
    change_marks: Sequence[int] = ()
    doing: str = ""
    progress: str = ""
    remaining: str = ""
    actions: Sequence[str] = ()
    is_finished: bool = False
    is_paused: bool = False
    """True while the model is not loaded, so that it cannot answer."""
    verdict: str = ""
    """Empty until the run has a result."""
    figures: Sequence[Figure] = ()
    examples: int = 0
    export: str = ""
    is_stored: bool = False
    private: bool = False
    has_privacy: bool = False
    """True in a run with differential privacy, which measures no training loss."""
    step: int = 0
    """How far the run is."""
    steps_total: int = 0
    unit: str = "byte"
    model: str = ""
    merges: int = 0
    held_out: HeldOutCurve | None = None
    next_point: str = ""
    logged: dict[str, float | None] = {}
    """The latest values that the user's program has passed to ``Swarm.log``."""
    contributors: list[Contributor] = []
    contributors_left_out: int = 0
    contributions_scope: str = ""
    uptime_s: float = 0.0
    sent: int = 0
    received: int = 0
    sent_today: int = 0
    received_today: int = 0


def scene_of(nodes: Sequence[MonitoredNode], adapt_commands: Callable[[str], str] = str) -> Scene:
    others = sorted(_others(nodes), key=lambda dot: (dot.health != "up", -dot.step, dot.key))
    dots = [*map(_dot, nodes), *others]
    shown = {dot.key for dot in dots[:NODES_MAX]}
    scene = Scene(
        phase=next((node.state for node in sorted(nodes, key=lambda node: not node.up)), "starting"),
        dots=dots[:NODES_MAX],
        left_out=max(0, len(dots) - NODES_MAX),
        links=[edge for edge in _edges(nodes) if {edge.a, edge.b} <= shown],
        rows=[ShownRow(*row._replace(text=adapt_commands(row.text))) for row in _rows(nodes)],
        commands={
            name: adapt_commands(f"gossamer {name}") for name in ("dashboard", "invite", "resume", "run")
        },
    )
    statuses = [node.status for node in nodes if node.status is not None]
    if not statuses:
        return scene
    first = next((status for _, status in _running(nodes)), statuses[0])
    swarm = [node.status for node in nodes if node.status is not None and not node.alone]
    furthest = max(swarm or statuses, key=lambda status: status.progress)
    result = next((status.result for status in swarm if status.result is not None), None)
    measured = result or next((status.interim.result for status in swarm if status.interim), None)
    slowest = max((status for _, status in _running(nodes)), key=lambda s: s.remaining_s or 0.0, default=None)
    return replace(
        _with_contributions(scene, swarm),
        held_out=next((status.curve for status in swarm if status.curve is not None), None),
        remaining="" if slowest is None else remaining_text(slowest),
        run=first.run_name,
        run_id=(swarm or statuses)[0].first_run_id or (swarm or statuses)[0].run_id,
        change_marks=first.change_marks,
        is_finished=first.phase == "finished",
        is_paused=first.pause is not None,
        next_point=next_point_text(first),
        doing=nodes[0].measured or _doing(first),
        actions=nodes[0].actions,
        verdict=result.verdict if result else "",
        figures=_figures(measured) if measured else (),
        examples=nodes[0].examples,
        export=adapt_commands(nodes[0].export),
        is_stored=nodes[0].is_stored,
        logged=first.logged,
        step=furthest.progress,
        progress=run_progress_text(furthest) if furthest.progress else "",
        has_privacy=first.unit == "record",
        private=first.private,
        steps_total=first.steps_total,
        unit=first.unit,
        model=_model(first),
        merges=max(map(_merge_count, statuses)),
        uptime_s=first.uptime_s,
        sent=sum(status.bytes_sent for status in statuses),
        received=sum(status.bytes_received for status in statuses),
        sent_today=sum(status.bytes_sent_today for status in statuses),
        received_today=sum(status.bytes_received_today for status in statuses),
    )


def _rows(nodes: Sequence[MonitoredNode]) -> Sequence[Row]:
    """Several nodes are described by one that has the result, and by the warnings of each."""
    described = [
        (node, stored_rows(status) if node.is_stored else status_rows(status))
        for node, status in _running(nodes)
    ]
    if len(nodes) == 1 or not described:
        return described[0][1] if described else []
    _, first = min(described, key=lambda each: (each[0].alone, each[1][0].kind != "result"))
    warnings = [
        row._replace(label=node.name) for node, rows in described for row in rows if row.kind == "warning"
    ]
    return [*(row for row in first if row.kind in ("result", "state")), *warnings]


def _figures(result: RunResult) -> list[Figure]:
    """What was forgotten gets the same room as what was learned."""

    def figure(name: str, of: RunResult | SourceResult) -> Figure:
        unit, values = "bits per byte", (of.bits_per_byte_before, of.bits_per_byte_after)
        if of.bits_per_byte_after is None:
            unit, values = "loss", (of.loss_before, of.loss_after)
        before, after = ("" if value is None else f"{value:.4f}" for value in values)
        return Figure(f"{unit} on {name}", before, after, of.verdict)

    figures = [figure(each.label, each) for each in result.sources] or [figure("held-out data", result)]
    if pairs := result.pairs:
        before = "" if pairs.accuracy_before is None else f"{pairs.accuracy_before:.1%}"
        figures.append(Figure("sentence pairs right", before, f"{pairs.accuracy_after:.1%}", pairs.verdict))
    if chat := result.chat:
        for name, answers in (("answers", chat), ("answers in the taught language", chat.taught)):
            if answers and answers.asked:
                ended = str(answers.ended_before), str(answers.ended_after)
                figures.append(
                    Figure(
                        f"{name} that end, of {answers.asked}",
                        *ended,
                        "worse" if chat.is_damaged else "unclear",
                    )
                )
    return [each for each in figures if each.after]


def _doing(status: NodeStatus) -> str:
    if status.arrival is not None and status.arrival.remaining_s:  # A short download would only flicker.
        return f"fetching the merged weights, {status.arrival.text}"
    return "no program is training here" if status.phase == "idle" else status.doing


def _merge_count(status: NodeStatus) -> int:
    """Count a merge from its commit, as the contributions do, and not only once it is adopted."""
    adopted = status.last_merge.height if status.last_merge else 0
    return max(adopted, status.contributions.merges if status.contributions else 0)


def _with_contributions(scene: Scene, statuses: Sequence[NodeStatus]) -> Scene:
    """Add the contributions according to the node that has counted the most merges."""
    counts = [status.contributions for status in statuses if status.contributions is not None]
    if not counts:
        return scene
    counted = max(counts, key=lambda contributions: contributions.merges_counted)
    names = {dot.key: dot.name for dot in scene.dots if dot.watched}
    contributors = [
        Contributor(
            key=member.peer,
            name=names.get(member.peer) or member_label(member.peer, member.name),
            tokens=member.tokens,
            merges=member.merges,
            share=member.share,
        )
        for member in counted.members
    ]
    return replace(
        scene,
        contributors=contributors,
        contributors_left_out=counted.member_count - len(contributors),
        contributions_scope=counted.scope,
    )


def _model(status: NodeStatus) -> str:
    is_known = status.parameters and not status.doing  # Adapters are counted only once the node is up.
    size = parameters_text(status.parameters, status.parameters_trained) if is_known else ""
    return ", ".join(filter(None, (status.model, size)))


def _dot(node: MonitoredNode) -> Dot:
    status = node.status
    if status is None:
        return Dot(key=node.key, name=node.name, state=node.state, health="silent", watched=True)
    return Dot(
        key=node.key,
        name=node.name,
        state=node.state,
        health="up" if node.up else "gone",
        step=status.earlier_steps + status.step,
        loss=status.loss,
        watched=True,
        alone=node.alone,
        device=device_text(status),
        version=status.version,
        speed=status.tokens_per_s if node.up else 0.0,
        sent=status.bytes_sent,
        received=status.bytes_received,
    )


def _others(nodes: Sequence[MonitoredNode]) -> Iterable[Dot]:
    """Return dots for the members that are not monitored, each from the most recent report about it."""
    monitored = {node.key for node in nodes}
    latest: dict[str, PeerStatus] = {}
    for _, peer in _reported_peers(nodes):
        if peer.peer not in latest or peer.heard_s_ago < latest[peer.peer].heard_s_ago:
            latest[peer.peer] = peer
    dots = {peer.peer: _peer_dot(peer) for peer in latest.values() if peer.peer not in monitored}
    for _, newcomer in _newcomers(nodes):
        if newcomer.peer not in monitored:
            name = member_label(newcomer.peer, newcomer.name)
            dots[newcomer.peer] = Dot(key=newcomer.peer, name=name, state=newcomer.stage, health="joining")
    return dots.values()


def _running(nodes: Sequence[MonitoredNode]) -> list[tuple[MonitoredNode, NodeStatus]]:
    return [(node, node.status) for node in nodes if node.up and node.status is not None]


def _newcomers(nodes: Sequence[MonitoredNode]) -> list[tuple[str, JoiningPeer]]:
    return [(node.key, newcomer) for node, status in _running(nodes) for newcomer in status.newcomers]


def _peer_dot(peer: PeerStatus) -> Dot:
    health = {"alive": "up", "suspect": "silent", "left": "left"}.get(peer.state, "gone")
    return Dot(
        key=peer.peer,
        name=member_label(peer.peer, peer.name),
        state=member_state(peer),
        health=health,
        step=peer.step,
        loss=peer.loss,
        heard_s_ago=round(peer.heard_s_ago, 1),
        problem=peer.last_problem,
        device=peer.device,
        version=peer.version,
        speed=peer.tokens_per_s,
    )


def _edges(nodes: Sequence[MonitoredNode]) -> Iterable[SceneEdge]:
    """Return each connection once, even if both ends report it."""
    gone = {node.key for node in nodes if not node.up}
    edges: dict[frozenset[str], SceneEdge] = {}
    for key, peer in _reported_peers(nodes):
        if peer.connected and peer.peer not in gone:
            edges.setdefault(frozenset((key, peer.peer)), SceneEdge(key, peer.peer, peer.relay or ""))
    for key, newcomer in _newcomers(nodes):
        edges.setdefault(frozenset((key, newcomer.peer)), SceneEdge(key, newcomer.peer))
    return edges.values()


def _reported_peers(nodes: Sequence[MonitoredNode]) -> list[tuple[str, PeerStatus]]:
    return [
        (node.key, replace(peer, tokens_per_s=status.speed_of(peer)))
        for node, status in _running(nodes)
        for peer in status.peers
    ]
