"""What a run's folder says about its progress and its result. It needs no torch, and changes no file.

The files are written at different times. Merge records are always current, while the checkpoint and the node's state
may be older after a pause or a crash. ``node.model.stored_weights`` loads the weights that belong to this state.
"""

from dataclasses import dataclass

from gossamer.common.limits import Limits
from gossamer.gossip.disk import Disk
from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.gossip.merge.messages import CommittedRecord
from gossamer.gossip.merge.rules.record import rate_factor
from gossamer.node.curve.choice import choice_text, chosen_best
from gossamer.node.curve.early_end import stop_reason
from gossamer.node.curve.history import CURVE_FILE, BestMerge, Curve
from gossamer.node.curve.outcome import OUTCOME_FILE, Outcome
from gossamer.node.history.earlier_plans import EarlierPlans
from gossamer.node.history.run_history import KnownMember, RunHistory, read_history
from gossamer.node.home.disk import LocalDisk
from gossamer.node.home.folder import Home
from gossamer.node.result.comparison import Comparison
from gossamer.node.result.report import run_result
from gossamer.node.result.storage import Measurements, read_measurements
from gossamer.node.rules.following import first_round
from gossamer.node.rules.plans import steps_before
from gossamer.node.runs.past_runs import PastRun
from gossamer.node.runs.plans import read_earlier_plans
from gossamer.node.state.checkpoints import Checkpoint
from gossamer.node.state.persistent_state import STATE_FILE, NodeState
from gossamer.node.status import RunResult
from gossamer.training.privacy.ledger import Ledger
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.schedules import Schedule


def step_at(spec: RunSpec, point: int) -> int:
    """Return the place of a merge point in the schedule."""
    return round(Schedule.of(spec).fraction_at(point) * spec.train.steps)


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredRun(PastRun):
    disk: Disk
    chain: MergeChain
    state: NodeState
    history: RunHistory
    curve: Curve
    measurements: Measurements
    outcome: Outcome | None
    """Only in one-byte mode."""

    @classmethod
    async def open(cls, home: Home, run: PastRun) -> StoredRun:
        stored = await cls.read(LocalDisk(home.run_folder(run.id)), run)
        stored.history.plans = await read_earlier_plans(home, run.spec)
        if spent := Ledger(home.privacy_folder).spent(run.id):  # After a crash, the history is older.
            stored.history.members.setdefault(stored.history.own_peer, KnownMember()).epsilon = spent.epsilon
        return stored

    @classmethod
    async def read(cls, disk: Disk, run: PastRun) -> StoredRun:
        chain, history = (
            MergeChain(disk, run=run.id, limits=Limits(), genesis=first_round(run.spec)),
            await read_history(disk),
        )
        history.plans = EarlierPlans.of(run.spec)
        await chain.read()
        if chain.head_record is not None:
            history.count_merges(chain, run.spec)
        return cls(
            run.id,
            run.spec,
            run.own_step,
            disk=disk,
            chain=chain,
            state=await STATE_FILE.load(disk) or NodeState(),
            history=history,
            curve=await CURVE_FILE.load(disk) or Curve(),
            measurements=await read_measurements(disk),
            outcome=await OUTCOME_FILE.load(disk),
        )

    @property
    def is_finished(self) -> bool:
        """Whether the run has ended, however many steps this member took. A run of users' programs never does."""
        if self.spec.is_custom:
            return False
        # The history may lack the end, as after a crash.
        return self.history.is_finished is True or self.curve.is_complete or self._merged_fraction == 1

    @property
    def stop_reason(self) -> str:
        return stop_reason(
            self.spec, on_request=self.curve.stopped_on_request, by_losses=self.curve.stopped_early
        )

    @property
    def step(self) -> int:
        """The run's place in its schedule. ``own_step`` is lower after a late join, and higher on a fast member."""
        total = self.spec.train.steps
        if self.is_finished:
            return total
        if self.outcome:
            return min(self.own_step + self.outcome.skipped, total)
        own, merged = min(self.own_step, total), round(self._merged_fraction * total)
        is_shared = self.spec.schedule.preset == "adaptive" and any(
            len(each.record.contributors) > 1 for each in self.chain.records()
        )
        return merged if merged and is_shared else max(own, merged)

    @property
    def _merged_fraction(self) -> float:
        return self._fraction_at(self.chain.head_record)

    def _fraction_at(self, merge: CommittedRecord | None) -> float:
        return Schedule.of(self.spec).fraction_at(merge.record.point if merge else 0)

    @property
    def merged_step(self) -> int:
        """The place of the last merge in the schedule."""
        return round(self._merged_fraction * self.spec.train.steps) or self.step

    @property
    def chosen_best(self) -> BestMerge | None:
        """The best merge, if it is the run's model instead of the last one."""
        return chosen_best(self.curve, self.chain)

    @property
    def best_step(self) -> int:
        """The place of the best merge in the schedule, or that of the run if it has none."""
        if (best := self.curve.best) is None:
            return self.step
        if self.spec.schedule.preset != "adaptive":
            return min(best.point.step, self.step)
        fraction = self._fraction_at(self.chain.get(bytes.fromhex(best.report.record)))
        if not fraction and self.tokens_merged:  # The chain retains only recent records.
            fraction = self._merged_fraction * best.tokens / self.tokens_merged
        return min(round(fraction * self.spec.train.steps) or best.point.step, self.step)

    @property
    def rate_factor(self) -> float:
        """The share of the spec's learning rate that was in force at the last merge. Each repair has halved it."""
        return rate_factor(self.chain.current_round.repairs)

    @property
    def progress_text(self) -> str:
        return "finished" if self.is_finished else "{:,} of {:,} steps".format(*self.whole_progress)

    @property
    def whole_progress(self) -> tuple[int, int]:
        """The steps that are done and all steps, under all plans."""
        before = steps_before(self.spec)
        return before + self.step, before + self.spec.train.steps

    @property
    def tokens_merged(self) -> int:
        work = self.chain.head_record.record.work if self.chain.head_record else ()
        return max(self.state.tokens_merged, sum(entry.tokens - entry.dropped for entry in work or ()))

    @property
    def losses(self) -> Comparison:
        """The losses of the chosen merge. If that is the last one of a finished run, it must be the final merge."""
        if outcome := self.outcome:
            return self.measurements.of(outcome.state, outcome.loss_before, outcome.loss_after)
        merge, before = self.state.last_merge, self.history.plans.loss_before(self.state.loss_at_start)
        if best := self.chosen_best:
            return self.measurements.of(best.report.weights_hash, before, best.report.loss_merged)
        if merge is None or (self.is_finished and self._has_merge_after(bytes.fromhex(merge.record))):
            return self.measurements.of(self.measurements.final, before, None)
        return self.measurements.of(merge.weights_hash, before, merge.loss_merged)

    @property
    def result(self) -> RunResult | None:
        """None until the run has finished, or until a run of users' programs has merged."""
        has_result = self.history.counter.current.merges if self.spec.is_custom else self.is_finished
        choice = choice_text(self.curve) if self.chosen_best else ""
        return run_result(self.spec, self.losses, self.history, choice=choice) if has_result else None

    def is_outdated(self, checkpoint: Checkpoint) -> bool:
        """Return whether ``checkpoint`` lacks the last merge, to which a starting node would move it."""
        based_on = checkpoint.based_on
        if based_on is None and checkpoint.is_newest and self.state.last_merge:
            based_on = bytes.fromhex(self.state.last_merge.record)
        return self._has_merge_after(based_on)

    def _has_merge_after(self, record: bytes | None) -> bool:
        return self.chain.head_record is not None and record not in {self.chain.head, *self.chain.lost}
