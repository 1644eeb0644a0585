"""Decides when a one-byte run with adapters measures its weights, and stores the losses. It has no merges to go by."""

import math
from contextlib import suppress
from functools import partial

import structlog
import trio
from msgspec.structs import replace
from torch import Tensor

from gossamer.node.curve.measuring import is_point_due
from gossamer.node.curve.outcome import OUTCOME_FILE, Outcome
from gossamer.node.home.folder import runtime_fix_for
from gossamer.node.mode import Mode
from gossamer.node.node import Node
from gossamer.node.progress.curve_recorder import CurveRecorder
from gossamer.node.trainer.builtin_handle import BuiltinHandle
from gossamer.node.trainer.evaluator import Evaluator
from gossamer.node.trainer.link import TrainerPaused
from gossamer.training.one_byte.adapter_learner import AdapterLearner

log = structlog.get_logger()


class HeldOutLosses:
    """A paused node measures nothing, and catches up when it resumes."""

    def __init__(self, node: Node[Mode], learner: AdapterLearner, trainer: BuiltinHandle) -> None:
        self._learner = learner
        self._trainer = trainer
        self._disk = node.runtime.disk
        self._evaluator = Evaluator(trainer, node.options.measures)
        self.recorder = CurveRecorder(trainer, self._evaluator, node.runtime, node.write_budget)
        self.outcome = Outcome()
        self._writing = trio.Lock()
        self._measuring_end = trio.Lock()
        self._final_state = ""
        """The hash of the state at the curve's final point, hex."""

    async def restore(self) -> None:
        await self.recorder.restore()
        self.outcome = await OUTCOME_FILE.load(self._disk) or Outcome()
        if self.recorder.curve.is_complete:
            self._final_state = self.outcome.state
        await self.check_data()

    async def check_data(self) -> None:
        """Discard the losses if a new trainer has other held-out data."""
        held_out = self._trainer.held_out_digest
        if held_out and held_out != self.outcome.held_out:
            self._final_state = ""
            await self.record(Outcome(held_out=held_out, tokens=self.outcome.tokens))

    async def measure_start(self) -> None:
        if self.outcome.loss_before is not None or "start" not in self._evaluator.measures:
            return
        with suppress(TrainerPaused):
            loss = await self._evaluator.loss(await self._flat(self._learner.initial))
            if math.isfinite(loss):
                await self.record(replace(self.outcome, loss_before=loss))

    async def after_step(self, seconds: float) -> None:
        recorder = self.recorder
        recorder.trained(seconds)
        if recorder.can_measure and is_point_due(recorder.curve, recorder.budget, self._learner.step):
            began_s = trio.current_time()
            with suppress(TrainerPaused):
                await self._add_point(is_final=False)
            recorder.budget.spend(trio.current_time() - began_s)

    async def measure_end(self) -> None:
        """Add the final point to the curve, and again if late probes have changed the weights."""
        async with self._measuring_end:
            state = self._learner.digest().hex()
            if self.recorder.can_measure and state != self._final_state:
                with suppress(TrainerPaused):
                    await self._add_point(is_final=True)
                    self._final_state = state

    async def _add_point(self, *, is_final: bool) -> None:
        learner = self._learner
        if await self.recorder.is_empty():
            await self.recorder.add_point(await self._flat(learner.initial), step=0, is_final=False)
        weights = await self._flat(await self._trainer.between_steps(learner.coordinates))
        await self.recorder.add_point(weights, step=learner.step, is_final=is_final)

    async def _flat(self, coordinates: Tensor) -> Tensor:
        flatten = partial(self._learner.subspace.flat_adapters, coordinates, self._trainer.layout)
        return await self._trainer.in_background(flatten)

    async def record_tokens(self, tokens: int) -> None:
        """Also discard a loss that belongs to earlier weights."""
        outcome = replace(self.outcome, tokens=tokens, skipped=self._learner.skipped)
        is_current = outcome.state == self._learner.digest().hex()
        await self.record(outcome if is_current else replace(outcome, state="", loss_after=None))

    async def record(self, outcome: Outcome) -> None:
        self.outcome = outcome
        try:
            async with self._writing:
                await OUTCOME_FILE.write(self._disk, self.outcome)
        except OSError as error:
            log.warning(
                "problem", text=f"the held-out loss was not saved: {error.strerror}; {runtime_fix_for(error)}"
            )
