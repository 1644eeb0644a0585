"""What the swarm as a whole must do once nothing goes wrong any more: see itself, merge, and agree.

Owns the checkers ``membership``, ``progress`` and ``agreement-at-the-end`` (L1).
"""

from __future__ import annotations

import math

from gossamer.gossip.membership.members import SUSPECT_S_MAX, heartbeat_interval_s
from gossamer.gossip.merge.record import quorum
from gossamer.netsim.checkers.base import Machine, Report, Watcher, World, is_calm, short
from gossamer.netsim.checkers.equal_bits import hash_of
from gossamer.node.weights.gossip_node import GossipNode
from gossamer.p2p.transport import PeerId
from gossamer.training.spec.schedules import Schedule

SETTLED_S = 60.0
"""A swarm has had time to find itself when it was calm for this long; a node, when it has run for this long."""
UNSEEN_S = 30.0
"""A member may be missed for this long: one that is slow or far away is now and then late."""
BEATS = 2.0
"""Of both, as many intervals between heartbeats more: in a large swarm everything takes longer."""
OFF_S = SUSPECT_S_MAX + 30.0
"""Nobody takes a member for alive that has been off for this long."""
OBSERVERS_MAX = 16
"""Nodes whose view is looked at; of a larger swarm others come next."""
HEALED_S = 30.0
"""Connections across what was cut, and trust in whoever was silent, are back by now."""
COMMIT_S = 120.0
"""A merge that members need not wait for any more is committed within this time: calls, sums and a few attempts."""
MERGES_TO_AGREE = 3
TAKEN_OVER_S = 30.0
"""A merge that one member holds is held by all within this time."""


class Membership(Watcher):
    """In a swarm that has been calm for a while everybody sees whoever runs, and nobody that has long been off."""

    name = "membership"
    every_s = 5.0

    def __init__(self, world: World, report: Report) -> None:
        super().__init__(world, report)
        self._up_since_s: dict[int, float] = {}
        self._off_since_s: dict[int, float] = {}
        self._unseen_since_s: dict[tuple[int, int], float] = {}
        self._first = 0

    def attach(self, machine: Machine, node: GossipNode) -> None:
        """A machine is on."""
        self._up_since_s[machine.number] = node.began_s
        self._off_since_s.pop(machine.number, None)

    def ended(self, machine: Machine, node: GossipNode, how: str) -> None:
        """A machine is off."""
        self._up_since_s.pop(machine.number, None)
        self._off_since_s[machine.number] = math.inf

    def look(self, now_s: float) -> None:
        """Compare what nodes see with what is there."""
        for number, since_s in self._off_since_s.items():
            self._off_since_s[number] = min(since_s, now_s)
        slack_s = BEATS * heartbeat_interval_s(len(self.world.machines))
        if not is_calm(self.world, now_s, SETTLED_S + slack_s):
            self._unseen_since_s.clear()
            return
        settled = [
            (machine, node)
            for machine, node in self.running()
            if now_s - self._up_since_s[machine.number] >= SETTLED_S + slack_s
        ]
        off = {
            self.world.machines[number].identity.peer: number
            for number, since_s in self._off_since_s.items()
            if now_s - since_s >= OFF_S
        }
        for machine, node in self._observers(settled, round_number=int(now_s / (2 * (UNSEEN_S + slack_s)))):
            seen = {*node.members.alive(now_s), machine.identity.peer}
            for other, _ in settled:
                if other.identity.peer in seen:
                    self._unseen_since_s.pop((machine.number, other.number), None)
                else:
                    since_s = self._unseen_since_s.setdefault((machine.number, other.number), now_s)
                    if now_s - since_s >= UNSEEN_S + slack_s:
                        self.fail(f"does not see machine {other.number}", machine.number)
            for peer in sorted(seen & off.keys()):
                self.fail(
                    f"takes machine {off[peer]} for alive, long after it was switched off", machine.number
                )

    def _observers(
        self, settled: list[tuple[Machine, GossipNode]], *, round_number: int
    ) -> list[tuple[Machine, GossipNode]]:
        """Whose view is looked at; the same ones for as long as a round takes."""
        if len(settled) <= OBSERVERS_MAX:
            return settled
        first = round_number * OBSERVERS_MAX % len(settled)
        if first != self._first:
            self._first = first
            self._unseen_since_s.clear()
        return (settled + settled)[first : first + OBSERVERS_MAX]


class Progress(Watcher):
    """Merges come as the run's schedule has them, while nothing goes wrong and a quorum is there.

    Whether one is due follows from the steps taken and the best head, not from what the product waits for: it may have
    forgotten to. A point is due once a member has reached it and has waited for the others for as long as the run says,
    and not before most have gone as far since the last merge as it is from one point to the next: few fast ones may be
    ahead of all others for good.
    """

    name = "progress"
    every_s = 5.0

    def __init__(self, world: World, report: Report) -> None:
        super().__init__(world, report)
        self._points = Schedule.of(world.spec).merge_points
        self._patience_s = world.spec.merge.wait_s_max + COMMIT_S
        self._height = -1
        self._steps: dict[PeerId, int] = {}
        """Of each member when the last merge came."""
        self._waiting_since_s: float | None = None

    def look(self, now_s: float) -> None:
        """Measure how long the swarm has been waiting for a commit it could have."""
        nodes = [node for _, node in self.running()]
        height = max((node.merger.head_height for node in nodes), default=-1)
        if height > self._height:
            self._steps = {node.local: node.trainer.step for node in nodes}
        able = is_calm(self.world, now_s, HEALED_S) and self._is_due(nodes) and has_quorum(nodes)
        if height > self._height or not able:
            self._height, self._waiting_since_s = max(height, self._height), None
        elif self._waiting_since_s is None:
            self._waiting_since_s = now_s
        elif now_s - self._waiting_since_s > self._patience_s:
            problems = "; ".join(sorted({node.merger.problem for node in nodes} - {""}))
            self.fail(
                f"no merge after height {height} for {self._patience_s:g} s: {problems or 'no node says why'}"
            )

    def _is_due(self, nodes: list[GossipNode]) -> bool:
        """Whether they have come to the first merge point that the best head has not passed."""
        passed = best_of(nodes).merger.chain.link.point if nodes else len(self._points)
        if passed == len(self._points):
            return False
        steps_total = self.world.spec.train.steps
        point, before = self._points[passed], self._points[passed - 1] if passed else 0.0
        apart = (point - before) * steps_total
        there = [
            node.trainer.step >= min(steps_total, self._steps.get(node.local, 0) + apart) for node in nodes
        ]
        return 2 * sum(there) > len(nodes) and any(node.trainer.step >= point * steps_total for node in nodes)


class AgreementAtTheEnd(Watcher):
    """L1: in the liveness phase all of the core come to one head and one anchor, and stay together to the end.

    A merge reaches them one after the other, so now and then they differ for a moment. That is over before more than 3
    merges have passed, and when the phase ends, they agree or still did ``TAKEN_OVER_S`` ago.
    """

    name = "agreement-at-the-end"

    def __init__(self, world: World, report: Report) -> None:
        super().__init__(world, report)
        self._agreed_s = -math.inf
        self._height: int | None = None
        """Of the merge that all held when they last agreed; before that, of the newest when the phase began."""

    def look(self, now_s: float) -> None:
        """Look whether the core agrees now, or has not for too long."""
        core = self._core()
        if not core:
            return
        height = max(node.merger.head_height for _, node in core)
        if self._height is None:
            self._height = height
        complete = all(
            self.world.machines[number].node is not None
            for number in self.world.core
            if self.world.machines[number].honest
        )
        if complete and len({held(node) for _, node in core}) == 1:
            self._agreed_s, self._height = now_s, height
        elif height > self._height + MERGES_TO_AGREE:
            self.fail(f"the core does not agree after {MERGES_TO_AGREE} merges: {self._views(core)}")

    def finished(self, now_s: float) -> None:
        """By now it must have, and not only once."""
        self.look(now_s)
        if self.world.core and now_s - self._agreed_s > TAKEN_OVER_S:
            since = f"for {now_s - self._agreed_s:.0f} s" if self._agreed_s > 0 else "in all of the phase"
            self.fail(f"the core has not agreed {since}: {self._views(self._core())}")

    def _core(self) -> list[tuple[Machine, GossipNode]]:
        return [(machine, node) for machine, node in self.running() if machine.number in self.world.core]

    def _views(self, core: list[tuple[Machine, GossipNode]]) -> str:
        views = (
            f"{machine.number} {node.merger.head_height}:{'/'.join(map(short, held(node)))}"
            for machine, node in core
        )
        return ", ".join(views) or "none of it runs"


def held(node: GossipNode) -> tuple[bytes, bytes]:
    """The head of a node's chain and the hash of its anchor, empty before the first."""
    anchor = node.merge_host.anchor
    return node.merger.head, b"" if anchor is None else hash_of(anchor)


def best_of(nodes: list[GossipNode]) -> GossipNode:
    """The one whose head all others will follow."""
    return max(nodes, key=lambda node: (node.merger.head_participants, node.merger.head))


def has_quorum(nodes: list[GossipNode]) -> bool:
    """Whether most members with a voice in the next link, as the best head says, are among them."""
    running = {node.local for node in nodes}
    voices: frozenset[PeerId] = best_of(nodes).merger.chain.link.voters(absent=())
    return not voices or len(voices & running) >= quorum(voices)
