"""Measures merges on a fixed held-out sample while the node trains, and keeps the best one on disk.

A merge is measured only if the time budget allows, so most merges of a fast swarm cost nothing. The sample is
evaluated in pieces of at most one batch, which take turns with inner steps and merges on the training worker.
"""

import contextlib
import math
import statistics
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import structlog
import trio
from msgspec.structs import replace
from torch import Tensor

from gossamer.common.errors import GossamerError
from gossamer.gossip.notifier import ChangeNotifier
from gossamer.node.curve.history import BestMerge, Curve, Measurement
from gossamer.node.curve.measuring import TimeBudget, is_point_due, is_point_urgent, measurement_of
from gossamer.node.curve.seen_merges import SeenMerges
from gossamer.node.curve.spikes import SpikeWatch
from gossamer.node.curve.storage import best_of, read_best, read_curve, write_best, write_curve
from gossamer.node.estimates.write_budget import WriteBudget
from gossamer.node.estimates.write_sizes import best_merge_writes
from gossamer.node.home.folder import runtime_fix_for
from gossamer.node.rules.plans import changed_mixture
from gossamer.node.runtime import Runtime
from gossamer.node.status import MergeReport
from gossamer.node.trainer.evaluator import Evaluator
from gossamer.node.trainer.handle import TrainerHandle
from gossamer.node.trainer.link import TrainerPaused
from gossamer.node.trainer.protocol import SampleFacts
from gossamer.training.outer.state import ModelOuterState

log = structlog.get_logger()

TIMINGS_KEPT = 5
PIECES_AT_ONCE = 5
"""This many pieces take less than the two steps for which a merge or a stop waits."""


@dataclass(frozen=True, slots=True)
class AdoptedMerge:
    report: MergeReport
    state: ModelOuterState
    step: int
    tokens: int
    """Tokens of all members in this merge and those before it."""
    training_loss: float | None
    """This node's smoothed loss. Without it, a spike cannot be distinguished from overfitting, and is not repaired."""
    rollback_height: int


class CurveRecorder:
    """Maintains ``curve``. If the ``measure`` setting lacks ``curve``, it only serves what is already stored."""

    def __init__(
        self, trainer: TrainerHandle, evaluator: Evaluator | None, runtime: Runtime, writes: WriteBudget
    ) -> None:
        self._writes = writes
        self._best_written_s = -math.inf
        self._trainer = trainer
        self._disk = runtime.disk
        self._any_evaluator = evaluator
        self._sample: SampleFacts | None = None
        self._sampled_from = ""
        self._lock = trio.Lock()
        """Held while measuring or using the files."""
        self._merges_in, self._merges_out = trio.open_memory_channel[AdoptedMerge](0)
        self._slice_ended_s = -math.inf
        self._timings_s: deque[float] = deque(maxlen=TIMINGS_KEPT)
        self.one_sided = range(0)
        """The heights of the last branch that was dropped or lacked others' data, which must not stay the best."""
        self.undone: set[int] = set()
        """The heights of the merges that members have rolled back, none of which may stay the best."""
        self.budget = TimeBudget()
        self.curve = Curve()
        self.seen = SeenMerges(runtime.disk)
        self.measured = ChangeNotifier()
        self.problem = ""
        """Why the last write failed; empty if it succeeded."""

    @property
    def _evaluator(self) -> Evaluator | None:
        evaluator = self._any_evaluator
        return evaluator if evaluator and "curve" in evaluator.measures else None

    async def restore(self) -> None:
        self.curve = await read_curve(self._disk)
        await self.seen.restore()

    async def begin(self, is_untrained: Callable[[], bool]) -> None:
        """Choose the sample and measure the initial model, if the live weights still are that. Call before training."""
        if not self._evaluator:
            return
        async with self._lock:
            await self._prepare()
            if "start" in self._evaluator.measures and is_untrained() and not self.curve.points:
                measurement, seconds = await self._measure(None, step=0, height=0)
                self.budget.expect(seconds)
                if is_untrained():  # A merge may have arrived in the meantime.
                    await self._save(self.curve.with_point(measurement))

    def trained(self, seconds: float) -> None:
        """Record that a slice of inner steps has just ended."""
        self.budget.training_s += seconds
        self._slice_ended_s = trio.current_time()

    def closing_s(self, evaluations: int) -> float | None:
        """Predict the time for the final point and for ``evaluations`` passes over all of the held-out data.

        It uses the points measured during training, under the machine's current load, and is None without any.
        """
        if self._sample is None or not self._timings_s:
            return None
        return statistics.median_low(self._timings_s) * (1 + evaluations / self._sample.share)

    @property
    def next_point_in_s(self) -> float:
        """The time until the budgets for time and for disk writes allow a point."""
        # Any point may be the best so far, whose weights are written.
        rest_s = self._writes.best_merge_interval_s(best_merge_writes(4 * self._trainer.size.values))
        return max(self.budget.wait_s, self._best_written_s + rest_s - trio.current_time())

    def offer(self, merge: AdoptedMerge) -> None:
        """Start measuring ``merge`` in the background if a point is due."""
        is_due = is_point_due(self.curve, self.budget, merge.step) and not self.next_point_in_s
        is_due |= is_point_urgent(self.curve, merge.step, merge.training_loss)
        is_due |= merge.rollback_height != self.curve.spikes.rollback_height
        if self.can_measure and is_due and self._merges_in.statistics().tasks_waiting_receive:
            self._merges_in.send_nowait(merge)

    async def run(self) -> None:
        while True:
            with contextlib.suppress(TrainerPaused):
                await self._add(await self._merges_out.receive(), is_final=False)

    async def finish(self, merge: AdoptedMerge) -> None:
        """Measure the final merge. If an earlier one seems better, also measure that on all of the held-out data."""
        if not self._evaluator:
            return
        await self._add(merge, is_final=True)
        await self._check_best()

    async def _check_best(self) -> None:
        """The sample has chosen the best merge, so only further data can show that this was no luck."""
        evaluator, curve = self._evaluator, self.curve
        if not (evaluator and "merged" in evaluator.measures and curve.is_complete and curve.worse_points):
            return
        try:
            best, weights = await self.best_weights()
        except GossamerError as error:
            self._report_problem(f"{error.what}: {error.why}")
        else:
            await self.record_loss(best.report.weights_hash, await evaluator.loss(weights))

    @property
    def can_measure(self) -> bool:
        return self._evaluator is not None and not self._trainer.is_released

    async def loss_of(self, weights: Tensor) -> float:
        """Return the loss of any flat ``weights`` on the sample. Raises TrainerPaused.

        Other members wait for it, so it takes longer turns than a point of the curve, and does not wait for one.
        """
        if not self._lock.locked() or self._sample is None:
            async with self._lock:
                await self._prepare()
        assert self._sample is not None
        assert self._evaluator is not None
        pieces = range(self._sample.pieces)
        turns = [pieces[first : first + PIECES_AT_ONCE] for first in pieces[::PIECES_AT_ONCE]]
        losses = [await self._evaluator.piece_losses(turn, weights) for turn in turns]
        return measurement_of(losses, step=0, height=0).point.loss

    async def is_empty(self) -> bool:
        """Return whether no point has been measured on the trainer's present data. Raises TrainerPaused."""
        async with self._lock:
            await self._prepare()
            return not self.curve.points

    async def add_point(self, weights: Tensor, *, step: int, is_final: bool) -> None:
        """Measure flat weights in a run without merges, and number them as one. Raises TrainerPaused."""
        async with self._lock:
            await self._prepare()
            height = self.curve.points[-1].height + 1 if self.curve.points else 0
            measurement, _ = await self._measure(weights, step=max(step, self.curve.last_step), height=height)
            self.problem = ""
            await self._save(self.curve.with_point(measurement, is_final=is_final))

    async def best_weights(self) -> tuple[BestMerge, Tensor]:
        """Return the best merge and its flat weights. Raises GossamerError."""
        async with self._lock:
            best = best_of(self.curve)
            return best, await read_best(self._disk, best, self._trainer.in_background)

    async def consider(self, other: BestMerge, weights: Tensor) -> bool:
        """Measure another member's best merge, and return whether it has replaced ours. Raises TrainerPaused."""
        async with self._lock:
            await self._prepare()
            own, lowest = self.curve.best, self.curve.lowest
            points = self.curve.points
            if own is None or lowest is None or not points or other.point.height >= points[-1].height:
                return False
            measured, seconds = await self._measure(weights, step=other.point.step, height=other.point.height)
            self.budget.spend(seconds)
            is_ahead = other.rank < own.rank and not measured.is_worse_than(lowest)
            if not (is_ahead or lowest.is_worse_than(measured)):
                return False
            curve, self.one_sided = self.curve.with_earlier_lowest(measured), range(0)
            assert curve.lowest is not None
            await self._save_with_best(curve, replace(other, point=curve.lowest.point), weights)
        await self._check_best()
        self.measured.notify()
        return True

    async def record_loss(self, weights_hash: str, loss: float) -> None:
        """Store a loss on all of the held-out data, if it belongs to the weights of the best merge."""
        async with self._lock:
            best = self.curve.best
            if best is not None and best.report.weights_hash == weights_hash and math.isfinite(loss):
                measured = replace(best, report=replace(best.report, loss_merged=loss))
                await self._save(replace(self.curve, best=measured))

    async def record_early_stop(self, *, on_request: bool) -> None:
        async with self._lock:
            await self._save(replace(self.curve, stopped_early=not on_request, stopped_on_request=on_request))

    async def reopen(self) -> None:
        """Forget the end of a run that goes on after all."""
        if self.curve.is_complete or self.curve.has_stopped:
            async with self._lock:
                await self._save(
                    replace(self.curve, is_complete=False, stopped_early=False, stopped_on_request=False)
                )

    async def _add(self, merge: AdoptedMerge, *, is_final: bool) -> None:
        report, step, tokens = merge.report, merge.step, merge.tokens
        training_loss, rollback_height = merge.training_loss, merge.rollback_height
        async with self._lock:
            await self._prepare()
            weights = await self._trainer.in_background(partial(_flat_weights, merge.state))
            del merge  # The next merge replaces the outer state, which is twice the size of the weights.
            # After a restart, the step may be lower than at the last point.
            step = max(step, self.curve.last_step)
            measurement, seconds = await self._measure(weights, step=step, height=report.height)
            if not is_final:
                self.budget.spend(seconds)
                self._timings_s.append(seconds)
            lowest, one_sided = self.curve.lowest, self.one_sided
            starts_over = lowest is not None and (
                lowest.point.height in self.undone
                or (lowest.point.height in one_sided and report.height >= one_sided.stop)
            )
            earlier = replace(self.curve, lowest=None) if starts_over else self.curve
            if starts_over or rollback_height != earlier.spikes.rollback_height:
                earlier = replace(earlier, spikes=earlier.spikes.restarted(rollback_height))
            curve = earlier.with_point(measurement, training_loss=training_loss, is_final=is_final)
            if is_final and math.isfinite(report.loss_merged or math.nan):
                curve = replace(curve, final_loss=report.loss_merged)
            if starts_over or curve.best is None or measurement.point.loss < curve.best.point.loss:
                await self._save_with_best(curve, BestMerge(measurement.point, report, tokens), weights)
            else:
                await self._save(curve)
            await self.seen.save()
            self.measured.notify()

    async def _prepare(self) -> None:
        """Choose the sample. If it or the base model's precision has changed, start a new curve from the best merge."""
        precision = self._trainer.base_precision or self.curve.precision
        is_sampled = self._sample is not None and self._sampled_from == self._trainer.held_out_digest
        if (mixture := changed_mixture(self._trainer.spec)) != self.curve.mixture:
            # On other data, another merge may be the best. The earlier points are still the run's history.
            old, is_sampled = self.curve, False
            spikes = SpikeWatch(rollback_height=old.spikes.rollback_height)
            self.curve = Curve(mixture=mixture, points=old.points, spikes=spikes)
        if (is_sampled and precision == self.curve.precision) or not self._evaluator:
            return
        sample = self._sample = await self._evaluator.sample()
        old, self._sampled_from = self.curve, self._trainer.held_out_digest
        new = Curve(
            sample=sample.digest.hex(),
            sample_size=sample.size,
            sample_share=sample.share,
            precision=precision,
            mixture=old.mixture,
            stopped_early=old.stopped_early,
            stopped_on_request=old.stopped_on_request,
        )
        if old.sample in ("", new.sample) and old.precision in ("", precision):
            facts = {
                name: getattr(new, name) for name in ("sample", "sample_size", "sample_share", "precision")
            }
            self.curve = replace(old, **facts)
            return
        if old.points:
            changed = "the base model's precision" if old.sample == new.sample else "the held-out data"
            log.warning(f"{changed} has changed: starting a new held-out curve")
        if old.best is not None:
            new = await self._carry_over(old.best, new)
        self.curve = new

    async def _carry_over(self, best: BestMerge, curve: Curve) -> Curve:
        try:
            weights = await read_best(self._disk, best, self._trainer.in_background)
        except GossamerError as error:
            log.warning(error.what, reason=error.why)
            return curve
        measurement, _ = await self._measure(weights, step=best.point.step, height=best.point.height)
        best = BestMerge(measurement.point, replace(best.report, loss_merged=None), best.tokens)
        return replace(curve.with_point(measurement), best=best)

    async def _measure(self, weights: Tensor | None, *, step: int, height: int) -> tuple[Measurement, float]:
        """Evaluate ``weights`` or the live weights, and also return for how long that occupied the training worker."""
        assert self._sample is not None
        assert self._evaluator is not None
        seconds, parts = 0.0, []
        for piece in range(self._sample.pieces):
            asked_s = trio.current_time()
            parts.append(await self._evaluator.piece_losses(range(piece, piece + 1), weights))
            # Waiting for the running slice of inner steps costs no training time.
            seconds += trio.current_time() - max(asked_s, self._slice_ended_s)
        return measurement_of(parts, step=step, height=height), seconds

    async def _save_with_best(self, curve: Curve, best: BestMerge, weights: Tensor) -> None:
        try:
            await write_best(self._disk, best, weights, partial(self._trainer.in_background, cost_s=0.0))
        except OSError as error:
            await self._save(curve)
            kept = "" if curve.best is None else f"; --which best still uses merge {curve.best.point.height}"
            self._report_problem(
                f"the best merge so far (number {best.point.height}) was not saved: {error.strerror};"
                f" {runtime_fix_for(error)}{kept}"
            )
        else:
            self._best_written_s = trio.current_time()
            await self._save(replace(curve, best=best))

    async def _save(self, curve: Curve) -> None:
        self.curve = curve
        try:
            await write_curve(self._disk, curve)
        except OSError as error:
            self._report_problem(
                f"the held-out curve was not saved: {error.strerror}; {runtime_fix_for(error)}"
            )
        else:
            if curve.lowest is None or (curve.best is not None and curve.best.point == curve.lowest.point):
                self.problem = ""

    def _report_problem(self, text: str) -> None:
        self.problem = text
        log.warning("problem", text=text)


def _flat_weights(state: ModelOuterState) -> Tensor:
    return state.global_weights
