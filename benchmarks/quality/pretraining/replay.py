"""Train a swarm of smaller models at the times of a measured cycle, with the production codec and outer rule."""

import heapq
import itertools
import math
import statistics
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

from torch import Tensor

from benchmarks.merge.stand_in import MBIT
from benchmarks.quality.pretraining.baselines import CURVE_SHARES
from benchmarks.quality.pretraining.global_model import GlobalModel
from benchmarks.quality.pretraining.progress import Progress
from benchmarks.quality.pretraining.swarms import Swarm
from benchmarks.quality.pretraining.team import Team
from benchmarks.quality.pretraining.timing import Cycle, Input, TimedMerge
from benchmarks.quality.worth.store import Outcome
from gossamer.common.size_policy import Scale
from gossamer.gossip.merge.messages import MergeRecord
from gossamer.gossip.merge.rules.blob_sizes import Precision
from gossamer.node.weights.pacing.intervals import MergeTraffic
from gossamer.training.codecs.streaming import EncodedValues
from gossamer.training.outer.swarm_scaling import SwarmGain, scales_with_swarm
from gossamer.training.spec.run_spec import RunSpec


class _Member:
    def __init__(self, team: Team, number: int, model: GlobalModel) -> None:
        self.is_away = False
        self._team = team
        self._number = number
        self._model = model
        self._origin = model.weights
        """What its weights would be without the progress that it has yet to send."""
        self._gain = SwarmGain(len(model.partitions.shards))

    @property
    def gain(self) -> float:
        return self._gain.at(self._team.steps[self._number])

    def contribute(self, partition: int, precision: Precision) -> EncodedValues:
        at = self._model.partitions.slice_of(partition)
        sent = self._model.encode(self._origin[at], self._team.read(self._number, at), precision)
        self._origin[at] -= _decoded(sent, at)
        return sent

    def adopt(self, partition: int, change: Tensor, sent: EncodedValues | None) -> None:
        at = self._model.partitions.slice_of(partition)
        if sent is not None:
            change = change + _decoded(sent, at)
        self._team.add(self._number, change, at)
        self._origin[at] += change

    def scale_with(self, record: MergeRecord) -> None:
        outer = self._model.rules.outer
        if scales_with_swarm(outer.spec):
            self._gain.merged(
                outer.weighting.for_scaling(record),
                self._team.steps[self._number],
                outer.leading_share(record),
            )

    def leave(self) -> None:
        self.is_away = True

    def begin_as_successor(self) -> None:
        """Drop the unsent progress and the optimizer's state, but read on in the data."""
        whole = slice(0, len(self._origin))
        self._team.add(self._number, self._origin - self._team.read(self._number, whole), whole)
        self._team.restart(self._number)
        self.is_away = False


def _decoded(values: EncodedValues, at: slice) -> Tensor:
    return values.gather([slice(0, at.stop - at.start)])


@dataclass
class _Round:
    partitions: list[int]
    inputs: Sequence[Input]
    precision: Precision = Precision.USUAL
    sent: dict[tuple[int, int], EncodedValues] = field(default_factory=dict)
    """By member and partition."""
    changes: dict[int, Tensor] = field(default_factory=dict)
    record: MergeRecord | None = None


class Replay:
    def __init__(self, swarm: Swarm, cycle: Cycle, spec: RunSpec, team: Team) -> None:
        self._swarm = swarm
        self._cycle = cycle
        self._spec = spec
        self._team = team
        count = len(swarm.members)
        self.model = GlobalModel(spec, team.layout, team.read(0, slice(0, team.layout.total)), count)
        self._members = [_Member(team, number, self.model) for number in range(count)]
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._order = itertools.count()
        self._curve: list[tuple[float, float]] = []

    def run(self) -> Outcome:
        step_s = self._swarm.alone_s / self._spec.train.steps / self._cycle.busy_share
        schedule = self._scheduled_steps(step_s)
        end_s = len(schedule) * step_s
        for index, step in enumerate(schedule, 1):
            self._at(index * step_s, self._train, index, step)
        for repetition in range(math.ceil(end_s / self._cycle.duration_s)):
            self._plan_cycle(repetition * self._cycle.duration_s, end_s)
        time_s = end_s + self._final_merge_s()
        for share in CURVE_SHARES[:-1]:
            self._at(share * time_s, self._evaluate, share)
        progress = Progress()
        while self._events:
            at_s, _, action = heapq.heappop(self._events)
            action()
            progress.show(at_s / time_s)
        self._merge_finally()
        self._evaluate(1.0)
        return Outcome(
            loss=self._curve[-1][1],
            curve=tuple(self._curve),
            time_s=time_s,
            merges=self.model.height,
            bytes_per_member=self._cycle.sent_bytes_per_s * time_s,
            rejected_share=self.model.rejected_share,
        )

    def _evaluate(self, share: float) -> None:
        self._curve.append((share, self._team.evaluate(self.model.weights)))

    def _scheduled_steps(self, step_s: float) -> list[int]:
        """Return the place in the schedule of each of the fastest member's steps, under the limit on the epochs."""
        schedule: list[int] = []
        real = self._swarm.real_spec()
        step = 0.0
        while step < self._spec.train.steps:
            schedule.append(int(step))
            machines = self._swarm.machines
            if len(schedule) * step_s % self._cycle.duration_s < self._cycle.away_s:
                machines -= 1 / self._swarm.members[-1].slowdown
            step += machines * real.epochs_for(1) / real.epochs_for(machines)
        return schedule

    def _at(self, time_s: float, action: Callable[..., None], *arguments: object) -> None:
        heapq.heappush(self._events, (time_s, next(self._order), partial(action, *arguments)))

    def _plan_cycle(self, start_s: float, end_s: float) -> None:
        for merge in self._cycle.merges:
            if start_s + min(merge.adopted_s) < end_s:
                self._plan_merge(merge, start_s)
        if self._cycle.away_s:
            self._at(start_s, self._members[-1].leave)
            self._at(start_s + self._cycle.away_s, self._members[-1].begin_as_successor)

    def _plan_merge(self, merge: TimedMerge, start_s: float) -> None:
        round_ = self._round_of(merge)
        for each in merge.inputs:
            self._at(start_s + each.encoded_s, self._contribute, round_, each.member)
        self._at(start_s + min(merge.adopted_s), self._decide, round_)
        for member, adopted_s in enumerate(merge.adopted_s):
            self._at(start_s + adopted_s, self._adopt, round_, member)

    def _round_of(self, merge: TimedMerge) -> _Round:
        shards = self.model.partitions.shards
        return _Round([at for shard in merge.shards for at in shards[shard]], merge.inputs)

    def merge_at_once(self, merge: TimedMerge) -> None:
        round_ = self._round_of(merge)
        for each in merge.inputs:
            self._contribute(round_, each.member)
        self._decide(round_)
        for member in range(len(self._members)):
            self._adopt(round_, member)

    def _train(self, tick: int, scheduled_step: int) -> None:
        """A tick lasts for one step of the fastest member."""
        gains = {
            number: member.gain
            for number, member in enumerate(self._members)
            if not member.is_away and tick % self._swarm.members[number].slowdown == 0
        }
        self._team.step(gains, scheduled_step)

    def _contribute(self, round_: _Round, member: int) -> None:
        for partition in round_.partitions:
            round_.sent[member, partition] = self._members[member].contribute(partition, round_.precision)

    def _decide(self, round_: _Round) -> None:
        tokens = {each.member: each.tokens for each in round_.inputs}
        values = {at: [round_.sent[member, at] for member in tokens] for at in round_.partitions}
        round_.record, round_.changes = self.model.merge(tokens, values)

    def _adopt(self, round_: _Round, member: int) -> None:
        assert round_.record is not None
        for partition, change in round_.changes.items():
            self._members[member].adopt(partition, change, round_.sent.get((member, partition)))
        self._members[member].scale_with(round_.record)

    def _merge_finally(self) -> None:
        """All members contribute all shards, in 8 bits."""
        latest = {each.member: each for merge in self._cycle.merges for each in merge.inputs}
        round_ = _Round(list(range(len(self.model.partitions))), list(latest.values()), Precision.FINE)
        for member in latest:
            self._contribute(round_, member)
        self._decide(round_)

    def _final_merge_s(self) -> float:
        scale = Scale(self._swarm.millions * 10**6, len(self.model.weights))
        shape = self.model.rules.shape(self.model.partitions, scale)
        traffic = MergeTraffic.of(shape, members=len(self._members), precision=Precision.FINE)
        return traffic.payload / (MBIT * statistics.median_low(each.up_mbit for each in self._swarm.members))
