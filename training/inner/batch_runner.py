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
from gossamer.training.inner.checks.device_check import check_embeddings
from gossamer.training.inner.checks.head_check import check_head
from gossamer.training.inner.compilation import Compilation
from gossamer.training.inner.execution import micro_batches, rows_in
from gossamer.training.inner.fast_paths import checked_fast_paths
from gossamer.training.inner.memory.memory_plan import MemoryPlan
from gossamer.training.inner.model_changes import ModelChanges
from gossamer.training.inner.precision import MixedPrecision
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
        results = self._run(batches, self.rows, work, self._precision.autocast)
        self._check_base_files()
        return results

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

        After any other error, a compiled step is repeated eagerly.
        """
        while True:
            try:
                self._self_test_once()
                return attempt()
            except (RuntimeError, MemoryError) as error:
                if not is_out_of_memory(error):
                    if is_evaluation or not self.compilation.is_on:
                        raise
                    self.compilation.is_on = False
                    log.warning(
                        "a compiled step failed: training without torch.compile", reason=reason_of(error)
                    )
                    continue
                # The traceback holds the tensors of the failed attempt, and the next line may need memory.
                failure = error.with_traceback(None)
            gc.collect()
            if not (
                self._shrink_micro_batches(is_evaluation)
                or (not is_evaluation and self._checkpoint_more())
                or self._stream_more()
                or self._shrink_passes()
            ):
                raise failure

    def _run[T](
        self, batches: Iterable[Batch], rows: int | None, work: Callable[[Batch], T], autocast: Autocast
    ) -> list[T]:
        parts = (part for batch in batches for part in micro_batches(batch, rows))
        if self._passes is None or not self.is_streaming:
            return [work(part) for part in parts]
        results: list[T] = []
        for group in _passes_of(parts, self._pass_rows):
            with self._passes.sharing([inputs for inputs, _ in group], autocast):
                results += [work(part) for part in group]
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
