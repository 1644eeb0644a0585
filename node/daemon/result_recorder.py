"""Measures and stores the result of a running node, and adds it to the status."""

from collections.abc import Awaitable, Callable, Collection
from functools import partial

import structlog
import trio
from msgspec.structs import replace
from torch import Tensor

from gossamer.common.errors import GossamerError
from gossamer.gossip.stored_file import StoredFile
from gossamer.node.curve.choice import choice_text
from gossamer.node.daemon.model_access import ModelAccess
from gossamer.node.daemon.monitoring.activity import ACTIVITY
from gossamer.node.daemon.run_model import base_weights
from gossamer.node.history.run_history import RunHistory
from gossamer.node.home.config import MeasuredLoss
from gossamer.node.home.folder import runtime_fix_for
from gossamer.node.mode import Mode, chosen_best_of
from gossamer.node.model.choosing import choose_merge
from gossamer.node.model.requests import AnswerHeldOut, MeasureLoss
from gossamer.node.model.weights import Weights
from gossamer.node.node import Node
from gossamer.node.progress.loss_monitor import merged_problem
from gossamer.node.result.comparison import compare_in_run
from gossamer.node.result.examples import EXAMPLES_FILE, Example
from gossamer.node.result.interim import Interim
from gossamer.node.result.report import interim_result, run_result
from gossamer.node.result.storage import MEASUREMENTS_FILE, Measurements
from gossamer.node.result.votes import Vote
from gossamer.node.rules.plans import rank_of
from gossamer.node.status import NodeStatus
from gossamer.training.chat.examples import Answered
from gossamer.training.inner.document_losses import DocumentLosses

EVERYTHING = MeasureLoss(None)

log = structlog.get_logger()


class ResultRecorder:
    """``wanted`` is the setting ``measure``."""

    def __init__(
        self,
        node: Node[Mode],
        model: ModelAccess,
        history: RunHistory,
        measurements: Measurements,
        wanted: Collection[MeasuredLoss],
    ) -> None:
        self.measurements = measurements
        self.measured = "the held-out loss"
        """What is being measured."""
        self._node = node
        self._model = model
        self._history = history
        self._wanted = wanted
        self._timed_earlier = history.timed_tokens, history.timed_s
        self._lock = trio.Lock()
        self._has_ended = bool(measurements.final)
        self._attempted: tuple[str, str] | None = None

    @property
    def timed(self) -> tuple[int, float]:
        """The tokens that this node has trained in all of its processes, and the time that they took."""
        tokens, seconds = self._timed_earlier
        return tokens + self._node.timed_tokens, seconds + self._node.timed_s

    @property
    def measures_interim(self) -> bool:
        return {"start", "merged", "curve"}.issubset(self._wanted)

    def annotate(self, status: NodeStatus) -> NodeStatus:
        """Add this process's training time to the history, and the result or the evidence so far to the status."""
        node, history, merge = self._node, self._history, status.last_merge
        history.timed_tokens, history.timed_s = self.timed
        self._has_ended &= status.phase != "training"
        status = replace(
            status,
            measuring=status.measuring or self._is_measuring(status),
            measuring_so_far=status.phase == "training" and self._lock.locked(),
        )
        is_resting = status.is_custom and merge is not None and status.phase in ("idle", "stopping")
        if status.measuring or not (is_resting or (self._has_ended and status.phase != "starting")):
            return replace(status, interim=interim_result(node.spec, self.measurements, history))
        weights, choice = _shared_weights(status) or self.measurements.final, ""
        if best := chosen_best_of(node.mode):
            merge, weights = best.report, best.report.weights_hash
            choice = choice_text(node.mode.provenance("best").curve)
        losses = self.measurements.of(weights, status.loss_at_start, merge.loss_merged if merge else None)
        if losses.verdict == "unclear" and losses.margin is not None:
            noise = merged_problem(node.spec, losses.after, losses.before)
            problems = [problem for problem in status.problems if problem != noise]
            status = replace(status, problems=problems, problem=next(iter(problems), ""))
        return replace(status, result=run_result(node.spec, losses, history, choice=choice))

    def _is_measuring(self, status: NodeStatus) -> bool:
        """Return whether ``measure_final`` is about to change the result."""
        if status.phase != "finished" or (status.pause is not None and status.pause.stage != "resuming"):
            return False
        final, best = weights = self._final_weights(status)
        is_stored = final == self.measurements.final and self.measurements.is_complete(
            best or final, self._node.spec
        )
        return not self._has_ended or (weights != self._attempted and not is_stored)

    def _final_weights(self, status: NodeStatus) -> tuple[str, str]:
        """Return the hashes of the last merge and, if it is the run's model instead, of the best one."""
        best = chosen_best_of(self._node.mode)
        return _shared_weights(status), best.report.weights_hash if best else ""

    async def measure_final(self, status: NodeStatus) -> None:
        """Measure a finished run, once for each set of final weights. A paused node waits for a later call."""
        async with self._lock:
            weights = self._final_weights(status)
            if weights != self._attempted and not self._node.pause.is_active:
                try:
                    await self._measure_final()
                except GossamerError as error:
                    log.warning("cannot measure the final held-out loss", reason=error.what, fix=error.fix)
                self._attempted = None if self._node.pause.is_active else weights
            self._has_ended = self._history.is_finished = True

    async def wait_measured(self) -> Measurements:
        async with self._lock:
            return self.measurements

    async def record(self, weights: Weights, number: int | None = None) -> None:
        """Compare ``weights`` with the initial ones, unless that has been done. Raises GossamerError."""
        async with self._lock:
            await self._compare(weights, MeasureLoss(None, number))

    async def save_interim(self, interim: Interim) -> None:
        async with self._lock:
            self.measurements = replace(self.measurements, interim=interim)
            await self._write(MEASUREMENTS_FILE, self.measurements)

    async def save_vote(self, weights: str, vote: Vote | None) -> None:
        async with self._lock:
            self.measurements = self.measurements.with_vote(weights, vote)
            await self._write(MEASUREMENTS_FILE, self.measurements)

    async def shared_weights(self) -> Weights:
        """Return the last merge, or this node's weights if there is none. Raises GossamerError."""
        chain = self._node.mode.merge_chain()
        return await self._node.mode.weights(
            "live" if chain is not None and chain.head_record is None else "anchor"
        )

    async def _measure_final(self) -> None:
        mode = self._node.mode
        await mode.measure_result()
        if "merged" not in self._wanted or not self._model.facts.held_out_bytes:
            return
        weights = await self.shared_weights()
        final, best = weights.hash.hex(), chosen_best_of(mode)
        chosen = best.report.weights_hash if best else final
        if final == self.measurements.final and (
            self.measurements.is_complete(chosen, self._node.spec) or "start" not in self._wanted
        ):
            return
        await self._compare(weights)
        if best is not None:
            del weights
            _, weights = await choose_merge(None, best, mode.weights)
            await self._compare(weights)
        if self.measurements.has_pair(weights.hash.hex()):
            await self._write(EXAMPLES_FILE, await self._examples(weights))
        await self._write(MEASUREMENTS_FILE, measurements := replace(self.measurements, final=final))
        self.measurements = measurements

    async def _compare(self, weights: Weights, request: MeasureLoss = EVERYTHING) -> None:
        if self.measurements.is_complete(weights.hash.hex(), spec := self._node.spec):
            return
        self.measured = "the trained model"
        after = await self._model.ask(request, DocumentLosses, weights.tensors)
        base = (
            await self._losses_before(request, partial(base_weights, self._node))
            if spec.starts_after_base
            else None
        )
        start = base if rank_of(spec) else await self._losses_before(request, self._node.mode.initial_weights)
        comparison = compare_in_run(spec, base, start, after, self._model.facts.base_precision)
        self.measurements = self.measurements.with_comparison(weights.hash.hex(), comparison)
        await self._write(MEASUREMENTS_FILE, self.measurements)
        await self._node.mode.record_loss(weights, after.mean, comparison.before)

    async def _losses_before(
        self, request: MeasureLoss, read: Callable[[], Awaitable[dict[str, Tensor]]]
    ) -> DocumentLosses | None:
        if "start" not in self._wanted:
            return None
        self.measured = "the model before training"
        try:
            return await self._model.ask(request, DocumentLosses, await read())
        except GossamerError as error:
            log.warning("cannot measure the initial held-out loss", reason=error.what, fix=error.fix)
            return None

    async def _examples(self, weights: Weights) -> list[Example]:
        self.measured, ACTIVITY.of_trainer = "the answers to a few questions", ""
        try:
            if not (after := await self._model.ask(AnswerHeldOut(), list[Answered], weights.tensors)):
                return []
            before = await self._model.ask(AnswerHeldOut(), list[Answered], await base_weights(self._node))
        except GossamerError as error:
            log.warning("cannot show answers to held-out questions", reason=error.what)
            return []
        return [
            Example(
                question=new.question,
                expected=new.expected,
                before=old.answer,
                after=new.answer,
                is_continuation=new.is_continuation,
            )
            for old, new in zip(before, after, strict=False)  # Either model may have run out of time.
        ]

    async def _write[T](self, file: StoredFile[T], value: T) -> None:
        try:
            await file.write(self._node.runtime.disk, value)
        except OSError as error:
            log.warning(
                "problem", text=f"the result was not saved: {error.strerror}; {runtime_fix_for(error)}"
            )


def _shared_weights(status: NodeStatus) -> str:
    """Return the hash of the weights that all members have, or an empty string if there are none at present."""
    if status.last_merge:
        return status.last_merge.weights_hash
    return (status.records.state if status.records else None) or ""
