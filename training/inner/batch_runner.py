"""Runs batches in micro-batches and passes over streamed layers, and uses less memory whenever it runs out."""

import contextlib
import gc
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial

import structlog
import torch
from torch import Tensor, nn

from gossamer.common.out_of_memory import is_out_of_memory
from gossamer.training.data.batches.windows import Batch
from gossamer.training.devices.agreement import reason_of
from gossamer.training.devices.card_report import StepPath
from gossamer.training.devices.graphs import Graphs, NeedsHost, failure_of
from gossamer.training.inner.checks.device_check import check_embeddings
from gossamer.training.inner.checks.head_check import check_head
from gossamer.training.inner.checks.pass_check import Trial
from gossamer.training.inner.compilation import Compilation
from gossamer.training.inner.execution import completed, micro_batches, rows_in
from gossamer.training.inner.fast_paths import checked_fast_paths
from gossamer.training.inner.memory.memory_plan import MemoryPlan
from gossamer.training.inner.model_changes import ModelChanges
from gossamer.training.inner.precision import HALF_DTYPES, MixedPrecision
from gossamer.training.models.formats.frozen_linear import share_roundings
from gossamer.training.models.forward.half_adapters import HalfAdapters
from gossamer.training.models.forward.packed_inputs import PackedInputs, output_head_of
from gossamer.training.models.streaming.layer_stream import using_weights
from gossamer.training.models.streaming.loading import stream_of
from gossamer.training.models.streaming.self_test import check_streaming
from gossamer.training.models.streaming.shared_pass import Autocast, SharedPasses

STILL_STORED_SHARE = 0.75
"""After running out of memory, this fraction of the layers that stored their activations continues to do so."""

log = structlog.get_logger()


class BatchRunner:
    def __init__(
        self,
        model: nn.Module,
        precision: MixedPrecision,
        plan: MemoryPlan | None,
        *,
        batch: int,
        accumulate: int,
    ) -> None:
        """A step has ``accumulate`` batches of ``batch`` sequences. Raises StreamingError."""
        self.rows = plan.rows if plan else None
        """Sequences per micro-batch in training. None means whole batches."""
        self._evaluation_rows: int | None = None
        self._pass_rows = (plan.pass_rows if plan else 0) or batch * accumulate
        self._batch = batch
        self._model = model
        self._precision = precision
        self._changes = ModelChanges(model)
        self.compilation = Compilation(self._changes)
        self._device = precision.device
        self.graphs = Graphs(self._device, plan.update_bytes if plan else 0)
        self._keeps_graphs = bool(plan and plan.keeps_graphs)
        self._context = 0
        self._half_adapters: HalfAdapters | None = None
        self._last_pass: torch.cuda.Event | None = None
        self._stream = stream_of(model)
        self._passes = None if self._stream is None else SharedPasses(model, self._stream)
        self._has_passed_self_test = False
        self.has_changed = False
        """True if more layers are streamed than at the last ``split``. Their self-test overwrites the gradient."""
        self._has_plan = plan is not None
        if plan and plan.checkpoint_activations:
            self._changes.stored_layers = plan.stored_layers
            self._changes.apply()
        self.within_memory(lambda: None)

    @property
    def is_streaming(self) -> bool:
        return self._stream is not None and bool(self._stream.streamed)

    @property
    def paths(self) -> list[StepPath]:
        used: dict[StepPath, object] = {
            "graphs": self.graphs.is_on,
            "compiled": self.compilation.is_on,
            "fused": self._changes.fused,
        }
        return [path for path, is_used in used.items() if is_used] or ["plain"]

    def check_device(self, batch_tokens: int) -> None:
        """Raise DeviceError if the device computes the embeddings or the output head wrongly."""
        self.within_memory(partial(check_embeddings, self._model))
        row_tokens = batch_tokens // self._batch
        self.within_memory(
            lambda: check_head(self._model, self._precision.autocast, row_tokens * (self.rows or self._batch))
        )

    def use_fast_paths(self) -> None:
        """Install those that pass their self-tests. Raises StreamingError if streamed layers fail with them."""
        self._changes.fused = self.within_memory(partial(checked_fast_paths, self._model, self._precision))
        self._changes.apply()
        self.within_memory(self._check_streaming)
        if any(each.name == "adapters" for each in self._changes.fused):
            self._half_adapters = HalfAdapters(self._model)
            share_roundings(self._model)

    def start_graphs(self, trial: Trial, context: int, *, only_if_faster: bool) -> tuple[str | None, bool]:
        """Train through graphs from now on, or return why not and whether that is a fault."""

        def switch(is_on: bool) -> None:
            """The plain passes need the memory of the graphs."""
            self.graphs.release()
            self.graphs.is_on = is_on
            if is_on:
                trial.trace()

        def check() -> str | None:
            trial.trace()  # Probes and self-tests that run at their first use read values from the device.
            if isinstance(trial.batches[0][0], PackedInputs):
                output_head_of(self._model)
            switch(True)  # These passes are ordinary ones, and the next are recorded.
            return trial.recorded_disagreement(self.graphs.unrecorded)

        self._context = context
        try:
            reason, is_fault = failure_of(check)
            reason = reason or (trial.slowness(switch) if only_if_faster else None)
        finally:
            switch(False)
        if self.graphs.has_run_out:
            reason, is_fault = "they do not fit into memory", True
        self.graphs.is_on = reason is None
        return reason, is_fault

    def with_fixed_weights(self) -> contextlib.AbstractContextManager[None]:
        """Surround calls of ``train`` between which the weights stay the same. Graphs need this."""
        if self._half_adapters is None:
            return contextlib.nullcontext()
        half = None if self.is_streaming else self._precision.dtype
        return self._half_adapters.in_use(HALF_DTYPES[half] if half else None)

    def split(
        self, batches: Iterable[Batch], rows_per_sequence: Callable[[Batch], int] = lambda _: 1
    ) -> list[list[Batch]]:
        """Return the micro-batches in the smallest groups that ``train`` can take without losing speed.

        ``rows_per_sequence`` says how many of a batch's rows need the memory of one whole sequence.
        """
        self.has_changed = False
        parts = (
            part
            for batch in batches
            for part in micro_batches(batch, self.rows and self.rows * rows_per_sequence(batch))
        )
        return list(_passes_of(parts, self._pass_rows if self.is_streaming else 1))

    def train[T](self, batches: Iterable[Batch], work: Callable[[Batch], T]) -> list[T]:
        """Return ``work`` for each micro-batch. It must call the model once, and run the backward pass."""
        self._check_base_files()
        context = self._context if self.graphs.is_on else 0
        results = self._run(batches, self.rows, work, self._precision.autocast, context)
        self._check_base_files()
        self._wait_for_last_pass()
        return results

    def _wait_for_last_pass(self) -> None:
        """Stay one micro-batch ahead of a GPU. A command would otherwise have to wait for the rest of the step."""
        if self._device.type == "cuda":
            last, self._last_pass = self._last_pass, torch.cuda.Event(blocking=True)  # type: ignore[no-untyped-call]
            self._last_pass.record(torch.cuda.current_stream(self._device))
            if last:
                last.synchronize()

    def train_whole(self, batch: Batch, work: Callable[[Batch], object]) -> None:
        """Like ``train``, but never split ``batch``."""
        self._check_base_files()
        self._run([batch], None, work, self._precision.autocast)
        self._check_base_files()

    def evaluate[T](
        self, weights: Mapping[str, Tensor], batches: Iterable[Batch], work: Callable[[Batch], T]
    ) -> list[T]:
        """Return ``work`` for each micro-batch. It must call the model once, which has ``weights`` meanwhile."""
        parameters = self._model.named_parameters()
        values = {each: weights[name].to(each.device) for name, each in parameters if name in weights}
        rows = self._evaluation_rows or (self.rows if self.is_streaming else None)
        with using_weights(self._model, values):
            return self._run(batches, rows, work, contextlib.nullcontext)

    def within_memory[T](self, attempt: Callable[[], T], *, is_evaluation: bool = False) -> T:
        """Repeat ``attempt`` with less memory for as long as it runs out, and there is a way to use less.

        After any other error, a step is repeated without graphs, and then without compilation.
        """
        if is_evaluation and not self._keeps_graphs:
            self.graphs.release()
            if self._half_adapters:
                self._half_adapters.release()
        while True:
            try:
                self._self_test_once()
                return attempt()
            except (RuntimeError, MemoryError, NeedsHost) as error:
                if not is_out_of_memory(error):
                    if is_evaluation or not self._take_slower_path(error):
                        raise
                    continue
                # The traceback holds the tensors of the failed attempt, and the next line may need memory.
                failure = error.with_traceback(None)
            gc.collect()
            if self.graphs.release() and is_evaluation:
                self._keeps_graphs = False
                return self.within_memory(attempt, is_evaluation=True)
            self.graphs.forget()
            if not (
                self._shrink_micro_batches(is_evaluation)
                or (not is_evaluation and self._checkpoint_more())
                or self._stream_more()
                or self._shrink_passes()
            ):
                raise failure

    def _take_slower_path(self, error: Exception) -> bool:
        if self.graphs.is_on:
            self.graphs.turn_off()
            log.warning("a recorded step failed: training without CUDA graphs", reason=reason_of(error))
        elif self.compilation.is_on:
            self.compilation.is_on = False
            log.warning("a compiled step failed: training without torch.compile", reason=reason_of(error))
        else:
            return False
        return True

    def _run[T](
        self,
        batches: Iterable[Batch],
        rows: int | None,
        work: Callable[[Batch], T],
        autocast: Autocast,
        context: int = 0,
    ) -> list[T]:
        complete = partial(completed, model=self._model, device=self._device, context=context)
        parts = (part for batch in batches for part in micro_batches(batch, rows))
        if self._passes is None or not self.is_streaming:
            return [work(complete(part)) for part in parts]
        results: list[T] = []
        for group in _passes_of(parts, self._pass_rows):
            ready = list(map(complete, group))
            with self._passes.sharing([inputs for inputs, _ in ready], autocast):
                results += [work(part) for part in ready]
        return results

    def _check_base_files(self) -> None:
        if self._stream is not None:
            self._stream.check_files()

    def _check_streaming(self) -> None:
        if self._passes is not None and self.is_streaming:
            with torch.inference_mode(False), torch.enable_grad():
                check_streaming(self._model, self._passes, self._precision.autocast)

    def _self_test_once(self) -> None:
        if self.is_streaming and not self._has_passed_self_test:
            self._check_streaming()
            self._has_passed_self_test = True
            log.info("layer streaming passed its self-test")

    def _shrink_micro_batches(self, is_evaluation: bool) -> bool:
        if self.is_streaming and not self._has_passed_self_test:
            return False
        rows = self.rows or self._batch
        if not is_evaluation and rows > 1:
            self.rows = rows // 2
            log.warning("out of memory: repeating the step with smaller micro-batches", sequences=self.rows)
            if self.compilation.is_on:
                self.compilation.is_on = False
                log.warning(
                    "training without torch.compile, which was checked only with larger micro-batches",
                    fix="free the device's memory or lower memory_bytes_max in config.toml, and restart the node",
                )
            return True
        if is_evaluation and self._evaluation_rows != 1:
            self._evaluation_rows = self._evaluation_rows // 2 if self._evaluation_rows else rows
            log.warning("out of memory: evaluating in smaller micro-batches", sequences=self._evaluation_rows)
            return True
        return False

    def _checkpoint_more(self) -> bool:
        if not self._has_plan or self.is_streaming or not (storing := self._changes.storing_layers):
            return False
        stored = self._changes.stored_layers = int(storing * STILL_STORED_SHARE)
        self._changes.apply()
        log.warning("out of memory: checkpointing the activations of more layers", layers_left=stored)
        return True

    def _stream_more(self) -> bool:
        if self._stream is None or not self._stream.stream_more_layers():
            return False
        self.has_changed = True
        self.compilation.is_on = False
        self.graphs.turn_off()
        streamed = f"{len(self._stream.streamed)} of {len(self._stream.layers)}"
        log.warning("out of memory: streaming more of the base model's layers", streamed=streamed)
        return True

    def _shrink_passes(self) -> bool:
        if not self._has_passed_self_test or self._pass_rows == 1:
            return False
        self._pass_rows //= 2
        log.warning(
            "out of memory: fewer sequences now share a pass over the weights", sequences=self._pass_rows
        )
        return True


def plain_runner(model: nn.Module, batch: int = 1, accumulate: int = 1) -> BatchRunner:
    """Return a runner for a model that has no memory plan, because it is only evaluated."""
    precision = MixedPrecision(model, next(model.parameters()).device, None)
    return BatchRunner(model, precision, None, batch=batch, accumulate=accumulate)


def _passes_of(parts: Iterable[Batch], rows_max: int) -> Iterator[list[Batch]]:
    group: list[Batch] = []
    rows = 0
    for part in parts:
        if group and rows + rows_in(part) > rows_max:
            yield group
            group, rows = [], 0
        group.append(part)
        rows += rows_in(part)
    if group:
        yield group
