"""Liveness checkers: once faults stop, members see each other, merge, and converge."""

import math

import trio

from gossamer.gossip.membership.members import SUSPECT_S_MAX, heartbeat_interval_s
from gossamer.gossip.merge.messages import CommittedRecord, MergeRecord
from gossamer.gossip.merge.rules.record import quorum, record_hash
from gossamer.netsim.checkers.base import (
    BaseChecker,
    MachineView,
    ReportFailure,
    WorldView,
    is_fault_free,
    short_hash,
)
from gossamer.netsim.checkers.healing import HealingChecker
from gossamer.node.weights.mode import WeightsNode
from gossamer.node.weights.pacing.adaptive import SLACK_POINTS, AdaptivePace
from gossamer.node.weights.pacing.shares import CAUTION
from gossamer.p2p.transport import PeerId
from gossamer.training.outer.averaging import weights_hash
from gossamer.training.spec.schedules import Schedule

SETTLED_S = 60.0
"""Membership is checked once the swarm has been fault-free, and a node has been running, for this long."""
UNSEEN_S = 30.0
"""How long a running member may go unseen. Slow or distant members are sometimes late."""
SLACK_HEARTBEATS = 2.0
"""Both limits above are extended by this many heartbeat intervals, which grow with the swarm."""
OFF_S = SUSPECT_S_MAX + 30.0
"""No node may consider a member alive that has been off for this long."""
OBSERVERS_MAX = 16
"""The number of nodes whose views are checked at a time. Larger swarms are checked in rotation."""
HEALED_S = 30.0
"""The time after a fault within which connections are restored and silent members are no longer suspected."""
COMMIT_S = 120.0
"""The time to commit a merge once nothing is left to wait for. It covers the calls, the sums and a few attempts."""
TRANSFERS_PER_MERGE = 8
"""At real size, a member uploads up to two updates' bytes for a merge, and may get only a quarter of its link."""
MERGES_TO_AGREE = 3
FIRST_AGREEMENT_S = 3 * HEALED_S
"""Frequent merges can outpace the redialing. The core has this long to connect, evaluate and combine."""
LAG_MERGES_MAX = 16
TAKEN_OVER_S = 30.0
"""Once one member holds a merge, all must hold it within this time."""


class MembershipConvergence(BaseChecker):
    """After a fault-free period, every node sees all running members and none that has long been off."""

    name = "membership"
    every_s = 5.0

    def __init__(self, world: WorldView, report: ReportFailure) -> None:
        super().__init__(world, report)
        self._up_since_s: dict[int, float] = {}
        self._off_since_s: dict[int, float] = {}
        self._unseen_since_s: dict[tuple[int, int], float] = {}
        self._first = 0

    def attach(self, machine: MachineView, node: WeightsNode) -> None:
        self._up_since_s[machine.number] = node.contact.began_s
        self._off_since_s.pop(machine.number, None)

    def ended(self, machine: MachineView, node: WeightsNode, how: str) -> None:
        self._up_since_s.pop(machine.number, None)
        self._off_since_s[machine.number] = math.inf

    def check(self, now_s: float) -> None:
        for number, since_s in self._off_since_s.items():
            self._off_since_s[number] = min(since_s, now_s)
        slack_s = SLACK_HEARTBEATS * heartbeat_interval_s(len(self.world.machines))
        if not is_fault_free(self.world, now_s, SETTLED_S + slack_s):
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
            seen = {*node.contact.members.alive(now_s), machine.identity.peer}
            for other, _ in settled:
                if other.identity.peer in seen:
                    self._unseen_since_s.pop((machine.number, other.number), None)
                else:
                    since_s = self._unseen_since_s.setdefault((machine.number, other.number), now_s)
                    if now_s - since_s >= UNSEEN_S + slack_s:
                        self.fail(f"does not see machine {other.number}", machine.number)
            for peer in sorted(seen & off.keys()):
                self.fail(
                    f"considers machine {off[peer]} alive long after it was switched off", machine.number
                )

    def _observers(
        self, settled: list[tuple[MachineView, WeightsNode]], *, round_number: int
    ) -> list[tuple[MachineView, WeightsNode]]:
        """Return the nodes whose views are checked. The selection changes only with ``round_number``."""
        if len(settled) <= OBSERVERS_MAX:
            return settled
        first = round_number * OBSERVERS_MAX % len(settled)
        if first != self._first:
            self._first = first
            self._unseen_since_s.clear()
        return (settled + settled)[first : first + OBSERVERS_MAX]


class MergeProgress(HealingChecker):
    """Merges commit on schedule while there are no faults and a quorum is running.

    The checker derives due merges from the steps taken and the best head, not from the nodes' own state,
    which could be the bug. A merge point is due once one member has reached it and has waited for the others
    as long as the run allows. A majority must also have trained for a full interval since the last merge,
    because a few fast members may stay ahead of the rest permanently.
    """

    name = "progress"
    metric = "merge_wait_s"
    every_s = 5.0

    def __init__(self, world: WorldView, report: ReportFailure, healing_s_max: float) -> None:
        super().__init__(world, report, healing_s_max)
        self._spec, self._points = world.spec, Schedule.of(world.spec).merge_points
        self._timeout_s = world.spec.merge.wait_s_max + COMMIT_S
        self._rank = -1
        """The best head's participants. Unlike its height, they also grow when a shorter branch wins."""
        self._steps: dict[PeerId, int] = {}
        """Each member's step at the last merge, also if it was switched off then."""
        self._latest_steps: dict[PeerId, int] = {}
        self._highest_point = 0
        """Of any branch. A member's schedule does not go back when its branch is dropped."""
        self._waiting_since_s: float | None = None
        self._paced_since_s = 0.0
        """The time of the last merge or start. A node that starts follows the shares from the last merge's point."""

    def attach(self, machine: MachineView, node: WeightsNode) -> None:
        self._paced_since_s = trio.current_time()
        self.hook(node.mode.merger.chain.move_head).after(lambda *_: self._forget_rank())

    def _forget_rank(self) -> None:
        """A node has yielded its branch, which may have been the best."""
        self._rank = -1

    def check(self, now_s: float) -> None:
        nodes = [node for _, node in self.running()]
        latest = max(
            (node.spec for node in nodes),
            key=lambda spec: spec.plan.rank if spec.plan else 0,
            default=self._spec,
        )
        if latest is not self._spec:
            self._spec, self._points = latest, Schedule.of(latest).merge_points
        self._highest_point = max(
            [self._highest_point, *(node.mode.merger.chain.current_round.point for node in nodes)]
        )
        rank = max((node.mode.merger.head_participants for node in nodes), default=-1)
        self._latest_steps |= {node.contact.local: node.mode.trainer.step for node in nodes}
        if rank > self._rank:
            self._steps = dict(self._latest_steps)
            self._paced_since_s = now_s
        is_calm = is_fault_free(self.world, now_s, HEALED_S)
        if not is_calm and rank <= self._rank:
            self.report_breach()
        can_commit = is_calm and self._is_due(nodes) and has_quorum(nodes)
        if rank > self._rank or not can_commit:
            self._rank, self._waiting_since_s = max(rank, self._rank), None
            self.note_trouble(0.0)
        else:
            self._waiting_since_s = self._waiting_since_s or now_s
            self._check_wait(nodes, now_s - self._waiting_since_s)

    def _check_wait(self, nodes: list[WeightsNode], waited_s: float) -> None:
        timeout_s = self._timeout_s + TRANSFERS_PER_MERGE * self.transfer_s()
        breach = ""
        if waited_s > timeout_s:
            height = with_best_head(nodes).mode.merger.head_height
            problems = "; ".join(sorted({node.mode.merger.problem for node in nodes} - {""}))
            breach = f"no merge for {waited_s:.0f} s after merge {height}: {problems or 'no reason given'}"
        self.note_trouble(waited_s, breach)

    def _is_due(self, nodes: list[WeightsNode]) -> bool:
        """Return whether the first merge point after the best head is due."""
        passed = with_best_head(nodes).mode.merger.chain.current_round.point if nodes else len(self._points)
        if passed >= len(self._points):
            return False
        steps_total = self._spec.train.steps
        point, before = self._points[passed], self._points[passed - 1] if passed else 0.0
        steps_between = (point - before) * steps_total
        if trio.current_time() < self._paced_since_s + self._stretched_s(nodes, before, point):
            return False
        advanced = [
            node.mode.trainer.step >= min(steps_total, self._due_step(node, steps_between))
            for node in self._counted(nodes)
        ]
        return 2 * sum(advanced) > len(advanced) and any(
            node.mode.trainer.step >= point * steps_total for node in nodes
        )

    def _stretched_s(self, nodes: list[WeightsNode], before: float, point: float) -> float:
        """Return the time between two points while the run waits for the data of a member that is behind them."""
        total = self._spec.train.steps
        paces = [node.mode.pace for node in nodes]
        awaited = {pace.shares.slowest for pace in paces if isinstance(pace, AdaptivePace)}
        left_s = [
            (total - node.step) / node.steps_per_s
            for node in nodes
            if node.contact.local in awaited and node.steps_per_s and node.step < point * total
        ]
        return CAUTION * max(left_s, default=0.0) * (point - before) / (1 - before)

    def _counted(self, nodes: list[WeightsNode]) -> list[WeightsNode]:
        """The progress of newcomers that have yet to earn a vote makes no merge due."""
        roster = with_best_head(nodes).mode.merger.chain.current_round.members
        voters = [node for node in nodes if node.contact.local in roster]
        return voters if voters and self.world.spec.merge.newcomers == "earned" else nodes

    def _due_step(self, node: WeightsNode, steps_between: float) -> float:
        """In an adaptive run, a member that lags skips ahead only to ``SLACK_POINTS`` before the last merge."""
        step = self._steps.get(node.contact.local, 0) + steps_between
        slack = SLACK_POINTS * steps_between if self.world.spec.schedule.preset == "adaptive" else 0.0
        point = self._points[min(self._highest_point, len(self._points) - 1)]
        return max(step, min(point * self._spec.train.steps, step + slack))


class FinalAgreement(HealingChecker):
    """L1: in the liveness phase, the core converges to one head and one set of global weights, and stays converged.

    Members adopt a merge at different times, so brief disagreement is normal. It must end within 3 merges,
    not counting combinations, or merges from before the phase. At its end, the core must have agreed within the last
    ``TAKEN_OVER_S``.
    """

    name = "agreement-at-the-end"
    metric = "core_apart_s"

    def __init__(self, world: WorldView, report: ReportFailure, healing_s_max: float) -> None:
        super().__init__(world, report, healing_s_max)
        self._agreed_s = -math.inf
        self._began_s = math.inf
        self._height: int | None = None
        """The height at which the core last agreed. Initially, the greatest height at the start of the phase."""
        self._greatest = 0
        """The greatest height that a member of the core has had."""
        self._combinations: set[bytes] = set()
        self._earlier: set[bytes] = set()
        """The records that were committed before the phase."""

    def attach(self, machine: MachineView, node: WeightsNode) -> None:
        def added(_: None, committed: CommittedRecord) -> None:
            if not self.world.core:
                self._earlier.add(record_hash(committed.record))
            elif machine.number in self.world.core:
                self._follow(committed.record)

        self.hook(node.mode.merger.chain.add).after(added)

    def _follow(self, record: MergeRecord) -> None:
        """Skip the heights that a member of the core gains without a new merge."""
        name = record_hash(record)
        if record.combines and name not in self._combinations:
            self._combinations.add(name)
            # A combination continues the height of the longer branch, which the core may not have been on.
            if self._height is not None:
                self._height += max(1, record.height - self._greatest)
            self._greatest = max(self._greatest, record.height)
        elif name in self._earlier and self._height is not None:
            self._height = max(self._height, record.height)

    def check(self, now_s: float) -> None:
        core = self._core()
        if not core:
            return
        height = max(node.mode.merger.head_height for _, node in core)
        self._greatest = max(self._greatest, height)
        if self._height is None:
            self._began_s, self._height = now_s, height
        complete = all(
            self.world.machines[number].weights_node is not None
            for number in self.world.core
            if self.world.machines[number].honest
        )
        heads = {node.mode.merger.head for _, node in core}
        weights = {head_and_weights(node) for _, node in core if not _adopts_between_long_steps(node)}
        may_heal = self.may_still_heal(now_s - max(self._agreed_s, self._began_s))
        if complete and len(heads) == 1 and len(weights) <= 1:
            self._agreed_s, self._height = now_s, height
        elif height > self._height + MERGES_TO_AGREE and not (may_heal or self._is_reuniting(now_s)):
            self.fail(f"the core does not agree after {MERGES_TO_AGREE} merges: {self._views(core)}")

    def _is_reuniting(self, now_s: float) -> bool:
        has_agreed = self._agreed_s >= self._began_s
        return not has_agreed and now_s < self._began_s + FIRST_AGREEMENT_S

    def finished(self, now_s: float) -> None:
        self.check(now_s)
        if self.world.core and now_s - self._agreed_s > TAKEN_OVER_S + self.transfer_s():
            since = (
                f"for {now_s - self._agreed_s:.0f} s" if self._agreed_s > 0 else "at any time in the phase"
            )
            self.fail(f"the core has not agreed {since}: {self._views(self._core())}")

    def _core(self) -> list[tuple[MachineView, WeightsNode]]:
        return [(machine, node) for machine, node in self.running() if machine.number in self.world.core]

    def _views(self, core: list[tuple[MachineView, WeightsNode]]) -> str:
        views = (
            f"{machine.number} {node.mode.merger.head_height}:{'/'.join(map(short_hash, head_and_weights(node)))}"
            for machine, node in core
        )
        return ", ".join(views) or "no core node is running"


def _adopts_between_long_steps(node: WeightsNode) -> bool:
    """Return whether ``node`` follows the adaptive schedule, and is no further behind than its steps explain.

    Such a node may never hold the head's weights when it is sampled. ``equal-bits`` checks those that it adopts.
    """
    pace, adopted_s = node.mode.pace.status(), node.mode.merges.last_s
    if pace is None or adopted_s is None or not node.steps_per_s:
        return False
    behind = node.mode.merger.head_height - node.mode.merger.statistics().adopted_height
    behind_max = LAG_MERGES_MAX if pace.is_slow else 1
    return 0 < behind <= behind_max and trio.current_time() - adopted_s <= 2 / node.steps_per_s


def head_and_weights(node: WeightsNode) -> tuple[bytes, bytes]:
    """Return a node's head and the hash of its global weights, which is empty before it has any."""
    global_weights = node.mode.merge_host.global_weights
    return node.mode.merger.head, b"" if global_weights is None else weights_hash(global_weights)


def with_best_head(nodes: list[WeightsNode]) -> WeightsNode:
    """Return the node whose head outranks all others."""
    return max(nodes, key=lambda node: (node.mode.merger.head_participants, node.mode.merger.head))


def has_quorum(nodes: list[WeightsNode]) -> bool:
    """Return whether ``nodes`` include a quorum of the round after the best head."""
    running = {node.contact.local for node in nodes}
    voters: frozenset[PeerId] = with_best_head(nodes).mode.merger.chain.current_round.members
    return not voters or len(voters & running) >= quorum(voters)
