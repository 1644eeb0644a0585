"""Periodic samples of a simulated swarm and each seed's summary, collected without affecting any node."""

import functools
import math
import statistics
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
import trio

from gossamer.gossip.merge.messages import CommittedRecord, MergeRecord
from gossamer.gossip.merge.rules.standings import ACCEPTED_TO_VOTE, ADMISSION_ROUNDS
from gossamer.netsim.report.learning import LearningMetrics
from gossamer.netsim.results import Sample
from gossamer.netsim.world.trainer import trainer_of
from gossamer.netsim.world.world import SimMachine, World
from gossamer.node.weights.exchanges.plugin import exchanges_of
from gossamer.node.weights.mode import WeightsNode

MEMBER_AFTER_S = 10.0
"""A machine counts as a member once it has been up this long, so that its peers have heard of it."""
COMMIT_SHARE_OF_MEMBERS = 0.9
"""A commit counts only if it includes this share of the members that stayed up throughout the merge."""

RecordEvent = Callable[[str, Sequence[int], str, float | None], None]


@dataclass(slots=True)
class _Merge:
    """A scheduled merge, tracked from when it first came due on any node."""

    due_s: float
    members: dict[int, int]
    """The machines that were members at that time, and their incarnations."""
    committed_s: float = math.inf
    share: float = 0.0
    """The share of contributors among the members that stayed up throughout the merge."""


@dataclass(slots=True)
class _Newcomer:
    began_s: float
    commits_before: int
    rounds: int | None = None
    """The number of commits from its start up to the first that includes it."""


@dataclass(slots=True)
class SimMetrics:
    """Collects the metrics of one world. Implements ``netsim.world.world.Observer``."""

    world: World
    record_event: RecordEvent
    exact_loss: bool
    """Whether a learner's ``evaluate`` is cheap."""
    founders: int
    """The number of initial machines."""
    commits: dict[bytes, float] = field(default_factory=dict)
    """Record hash -> when the first node adopted its global weights."""
    _merges: dict[int, _Merge] = field(default_factory=dict)
    _newcomers: dict[int, _Newcomer] = field(default_factory=dict)
    _liveness_commits: int = 0
    _candidates: set[str] = field(default_factory=set)
    """Members that have been without a vote when one more contribution would qualify them for it."""
    _earned_votes: set[str] = field(default_factory=set)
    _mixes: int = 0
    _mixes_failed: int = 0
    _up_s: float = 0.0
    _existing_s: float = 0.0
    """The machine-seconds from each machine's first start until it is retired, whether up or not."""
    _last_sample_s: float = 0.0
    _last_traffic: list[tuple[int, int]] = field(default_factory=list)
    _last_traffic_s: float = 0.0
    _bytes_per_s_peak: float = 0.0
    _learning: LearningMetrics = field(init=False)

    def __post_init__(self) -> None:
        self._learning = LearningMetrics(self.world, self.exact_loss)

    def started(self, machine: SimMachine) -> None:
        node = machine.weights_node
        assert node is not None
        if machine.number >= self.founders and machine.honest and machine.number not in self._newcomers:
            self._newcomers[machine.number] = _Newcomer(trio.current_time(), len(self.commits))
        self._learning.started(machine)
        due, adopt = node.mode.merger.due, node.mode.merge_host.adopt

        @functools.wraps(due)
        def watched_due(point: int, *, this_round_only: bool = False) -> None:
            if point not in self._merges:
                self._merges[point] = _Merge(trio.current_time(), self._members())
                self._learning.merge_due()
            due(point, this_round_only=this_round_only)

        @functools.wraps(adopt)
        async def watched_adopt(
            committed: CommittedRecord, record_hash: bytes, *args: Any, **named: Any
        ) -> None:
            await adopt(committed, record_hash, *args, **named)
            self._adopted(committed, record_hash)

        node.mode.merger.due = watched_due  # type: ignore[method-assign]
        node.mode.merge_host.adopt = watched_adopt  # type: ignore[method-assign]

    def stopped(self, machine: SimMachine, how: str) -> None:
        assert machine.weights_node is not None
        self._mixes += exchanges_of(machine.weights_node).exchanger.mixes
        self._mixes_failed += exchanges_of(machine.weights_node).exchanger.mixes_failed
        self.record_event("stop", [machine.number], how, None)

    def _members(self) -> dict[int, int]:
        now_s = trio.current_time()
        return {
            machine.number: len(machine.starts_s)
            for machine in self.world.up()
            if machine.honest and now_s - machine.starts_s[-1] >= MEMBER_AFTER_S
        }

    def _adopted(self, committed: CommittedRecord, record_hash: bytes) -> None:
        if record_hash in self.commits:
            return
        now_s = trio.current_time()
        self.commits[record_hash] = now_s
        record = committed.record
        if record.combines:
            self.record_event("commit", [], f"height {record.height}, combines two branches", None)
            return
        self._note_votes(record)
        names = {contribution.peer for contribution in record.contributors}
        contributors = [machine.number for machine in self.world.machines if machine.peer in names]
        self.record_event("commit", contributors, f"height {record.height}, point {record.point}", None)
        self._liveness_commits += bool(self.world.core)
        merge = self._merges.get(record.point)
        if merge is not None and merge.committed_s == math.inf:
            alive = {machine.number: len(machine.starts_s) for machine in self.world.up()}
            stayed_up = [
                number for number, incarnation in merge.members.items() if alive.get(number) == incarnation
            ]
            merge.committed_s = now_s
            merge.share = len(set(stayed_up) & set(contributors)) / len(stayed_up) if stayed_up else 1.0
        for number in contributors:
            newcomer = self._newcomers.get(number)
            if newcomer is not None and newcomer.rounds is None:
                newcomer.rounds = len(self.commits) - newcomer.commits_before

    def _note_votes(self, record: MergeRecord) -> None:
        voters = {entry.peer for entry in record.roster}
        standings = record.review.standings if record.review else ()
        self._candidates |= {
            each.peer for each in standings if each.accepted >= ACCEPTED_TO_VOTE - 1
        } - voters
        if self.world.spec.merge.newcomers == "earned" and record.height % ADMISSION_ROUNDS == 0:
            self._earned_votes |= self._candidates & voters
        self._candidates -= voters

    def meter(self) -> None:
        """Update the peak transfer rate with the mean rate since the previous call."""
        now_s, moved = trio.current_time(), [machine.traffic for machine in self.world.machines]
        if now_s > self._last_traffic_s:
            rate = self._most_transferred(moved) / (now_s - self._last_traffic_s)
            self._bytes_per_s_peak = max(self._bytes_per_s_peak, rate)
        self._last_traffic_s, self._last_traffic = now_s, moved

    def _most_transferred(self, moved: list[tuple[int, int]]) -> int:
        """Return the most bytes that any machine sent, or received, since the previous measurement."""
        newcomers = [(0, 0)] * (len(moved) - len(self._last_traffic))
        return max(
            now - before
            for machine, last in zip(moved, self._last_traffic + newcomers, strict=True)
            for now, before in zip(machine, last, strict=True)
        )

    def sample(self, seed: int, variant: str) -> Sample:
        now_s = trio.current_time()
        nodes = [machine.weights_node for machine in self.world.machines]
        up = [node for node in nodes if node is not None]
        elapsed_s = now_s - self._last_sample_s
        if elapsed_s > 0:
            self._up_s += elapsed_s * len(up)
            existing = [
                machine for machine in self.world.machines if machine.starts_s and not machine.retired
            ]
            self._existing_s += elapsed_s * len(existing)
        self._last_sample_s = now_s
        accuracies, losses = self._learning.sample(), self._learning.losses()
        return Sample(
            seed=seed,
            variant=variant,
            at_s=now_s,
            up=len(up),
            seen=[1 + len(node.contact.members.alive(now_s)) if node else None for node in nodes],
            step=[node.mode.trainer.step if node else None for node in nodes],
            loss=[self._loss(node) if node else None for node in nodes],
            merged_loss=_finite(losses.merged) if losses else None,
            dispersion=dispersion([trainer_of(node).learner.read() for node in up]),
            height=[node.mode.merger.head_height if node else None for node in nodes],
            bytes_sent=[machine.bytes_sent for machine in self.world.machines],
            accuracy=accuracies.accuracy if accuracies else [],
            merged_accuracy=accuracies.merged_accuracy if accuracies else None,
            variance_ratio=accuracies.variance_ratio if accuracies else None,
        )

    def _loss(self, node: WeightsNode) -> float | None:
        return _finite(trainer_of(node).learner.evaluate() if self.exact_loss else node.loss)

    def summary(self) -> dict[str, float]:
        """Return the seed's metrics by name (see ``netsim.results.METRICS``)."""
        now_s = trio.current_time()
        up = self.world.up()
        nodes = [machine.weights_node for machine in up if machine.weights_node is not None]
        losses = [trainer_of(node).learner.evaluate() for node in nodes]
        mixes = self._mixes + sum(exchanges_of(node).exchanger.mixes for node in nodes)
        failed = self._mixes_failed + sum(exchanges_of(node).exchanger.mixes_failed for node in nodes)
        merges = list(self._merges.values())
        counted = [merge for merge in merges if merge.share >= COMMIT_SHARE_OF_MEMBERS]
        took_s = [merge.committed_s - merge.due_s for merge in merges if merge.committed_s < math.inf]
        node_s = max(self._up_s, 1e-9)
        rounds, deliveries = mixes + failed, self.world.network.deliveries
        return {
            "final_loss": statistics.fmean(losses) if losses else math.nan,
            "loss_spread": max(losses) - min(losses) if losses else math.nan,
            "dispersion": dispersion([trainer_of(node).learner.read() for node in nodes]),
            "commits": float(len(self.commits)),
            "merges_due": float(len(merges)),
            "commit_share": len(counted) / len(merges) if merges else math.nan,
            "commit_s": statistics.median(took_s) if took_s else math.nan,
            "liveness_commits": float(self._liveness_commits) if self.world.core else math.nan,
            "finished_share": sum(node.mode.has_final_merge() for node in nodes) / max(1, len(nodes)),
            "votes_earned": float(len(self._earned_votes)) if self.world.spec.merge.newcomers else math.nan,
            "join_rounds_max": float(max(self._join_rounds(), default=0)),
            "bytes_per_node": sum(machine.bytes_sent for machine in self.world.machines) * now_s / node_s,
            "bytes_per_s_peak": self._bytes_per_s_peak,
            "mixes_per_node": mixes * now_s / node_s,
            "mix_failure_share": failed / max(1, rounds),
            "up_share": self._up_s / max(self._existing_s, 1e-9),
            "messages": float(self.world.network.messages),
            "deliveries_per_node_s": deliveries / node_s,
            "deliveries_per_node_round": deliveries / rounds if rounds else math.nan,
        } | self._learning.summary()

    def _join_rounds(self) -> list[int]:
        """Return how many commits each newcomer needed to contribute. One that is still waiting counts those so far."""
        alive = {machine.number for machine in self.world.up()}
        rounds = []
        for number, newcomer in self._newcomers.items():
            if newcomer.rounds is not None:
                rounds.append(newcomer.rounds)
            elif number in alive:
                rounds.append(len(self.commits) - newcomer.commits_before)
        return rounds


def _finite(loss: float | None) -> float | None:
    return loss if loss is not None and math.isfinite(loss) else None


def dispersion(models: Sequence[torch.Tensor]) -> float:
    """Return the RMS distance of flat models from their mean, divided by the mean's norm. 0 for fewer than two."""
    if len(models) < 2:
        return 0.0
    stacked = torch.stack(list(models)).double()
    mean = stacked.mean(dim=0)
    distance = float((stacked - mean).square().sum(dim=1).mean().sqrt())
    return distance / max(float(mean.norm()), 1e-12)
