"""Measures the held-out curve and losses of a one-byte run with adapters, and stores them in the run's folder."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Collection
from contextlib import suppress
from functools import partial

import structlog
import trio
from msgspec.structs import replace
from torch import Tensor

from gossamer.common.errors import GossamerError
from gossamer.gossip.disk import Disk
from gossamer.node.curve.history import Curve
from gossamer.node.curve.measuring import TimeBudget, is_point_due, measurement_of
from gossamer.node.curve.outcome import OUTCOME_FILE, Outcome
from gossamer.node.curve.storage import read_curve, write_curve
from gossamer.node.home.config import MeasuredLoss
from gossamer.node.home.folder import runtime_fix_for
from gossamer.node.one_byte.probe_keeper import ProbeKeeper
from gossamer.training.inner.learner import HeldOutSample
from gossamer.training.one_byte.adapter_learner import AdapterLearner

log = structlog.get_logger()


class HeldOutLosses:
    """The points of ``curve`` are numbered as merges would be. The initial model has number 0."""

    def __init__(
        self, learner: AdapterLearner, keeper: ProbeKeeper, disk: Disk, measures: Collection[MeasuredLoss]
    ) -> None:
        self.curve, self.outcome = Curve(), Outcome()
        self._learner, self._keeper, self._disk = learner, keeper, disk
        self._measures = measures if learner.task.held_out_bytes else ()
        self._sample: HeldOutSample | None = None
        self._budget = TimeBudget()
        self._lock, self._result_lock = trio.Lock(), trio.Lock()
        self._result = ""
        """The hash of the state that ``measure_result`` last saw, hex."""

    async def restore(self) -> None:
        """Load what is stored, and discard the losses if the held-out data has changed."""
        self.curve, self.outcome = (
            await read_curve(self._disk),
            await OUTCOME_FILE.load(self._disk) or Outcome(),
        )
        if self.outcome.held_out != (held_out := self._learner.task.held_out_digest.hex()):
            if self.curve.points:
                log.warning("the held-out data has changed: starting a new held-out curve")
            self.curve = Curve()
            await self._saving(write_curve(self._disk, self.curve))
            await self.record(Outcome(held_out=held_out, tokens=self.outcome.tokens))

    async def after_step(self, seconds: float) -> None:
        self._budget.training_s += seconds
        if is_point_due(self.curve, self._budget, self._learner.step):
            began_s = trio.current_time()
            await self._add_point(is_final=False)
            self._budget.spend(trio.current_time() - began_s)

    async def measure_result(self) -> None:
        """Measure the shared weights of a finished run, unless that has been done. Late probes can change them."""
        async with self._result_lock:
            earlier, self._result = self._result, self._learner.digest().hex()
            if self._result == earlier:
                return
            is_known = self.outcome.state == self._result
            if not (is_known and self.curve.is_complete):
                await self._add_point(is_final=True)
            if not is_known:
                state, loss = await self._keeper.on_training_worker(self._state_and_loss)
                await self.record(replace(self.outcome, state=state, loss_after=loss))
            if earlier:
                log.info("late probes have changed the finished model", held_out_loss=self.outcome.loss_after)

    def _state_and_loss(self) -> tuple[str, float | None]:
        loss = math.nan
        if "merged" in self._measures:
            with suppress(GossamerError):  # The daemon tries again, and reports a failure.
                loss = self._learner.evaluate()
        return self._learner.digest().hex(), loss if math.isfinite(loss) else None

    async def record_tokens(self, tokens: int) -> None:
        """Also discard a loss that belongs to earlier weights."""
        outcome = replace(self.outcome, tokens=tokens)
        is_current = outcome.state == self._learner.digest().hex()
        await self.record(outcome if is_current else replace(outcome, state="", loss_after=None))

    async def _add_point(self, *, is_final: bool) -> None:
        """Measure the shared weights. The first time, measure the initial ones too."""
        if "curve" not in self._measures:
            return
        async with self._lock:
            if not self.curve.points:
                await self._measure(self._learner.initial, step=0, is_final=False)
            await self._measure(None, step=max(self._learner.step, self.curve.last_step), is_final=is_final)
            await self._saving(write_curve(self._disk, self.curve))

    async def _measure(self, coordinates: Tensor | None, *, step: int, is_final: bool) -> None:
        run = self._keeper.on_training_worker
        if self._sample is None:
            self._sample = await run(self._learner.held_out_sample)
        sample = self._sample
        # One call, so that no probe is applied between two pieces.
        losses = await run(lambda: [piece(coordinates) for piece in sample.pieces])
        height = self.curve.points[-1].height + 1 if self.curve.points else 0
        curve = replace(self.curve, sample=sample.digest.hex(), sample_size=sample.size)
        self.curve = curve.with_point(measurement_of(losses, step=step, height=height), is_final=is_final)

    async def initial_loss(self) -> float | None:
        if self.outcome.loss_before is None and {"start", "merged"} & set(self._measures):
            loss = await self._keeper.on_training_worker(
                partial(self._learner.evaluate, self._learner.initial)
            )
            await self.record(replace(self.outcome, loss_before=loss if math.isfinite(loss) else None))
        return self.outcome.loss_before

    async def record(self, outcome: Outcome) -> None:
        self.outcome = outcome
        async with self._lock:
            await self._saving(OUTCOME_FILE.write(self._disk, self.outcome))

    async def _saving(self, write: Awaitable[None]) -> None:
        try:
            await write
        except OSError as error:
            log.warning(
                "problem", text=f"the held-out loss was not saved: {error.strerror}; {runtime_fix_for(error)}"
            )
