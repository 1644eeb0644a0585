"""A node's inner training loop, which is the only writer of its live weights.

Weights, gradient and optimizer state are flat fp32 vectors in layout order. Trainable parameters are views
into them, so a fragment can be read or written with one copy. Frozen parameters stay where the task put them.
``training.inner.learner`` describes the interface and its threading rules.

Invariants:

* No non-finite value enters the weights, from either a gradient or a caller.
* On a CPU with the same thread count and compilation, resuming is bit-identical to never having stopped.
  For large models this holds only if no step ran while the checkpoint was written (see ``Trainer.snapshot``).
  It does not hold with a replay, whose texts depend on the time that there was to write them.
"""

import gc
import math
import os
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import cached_property, partial
from pathlib import Path
from typing import Annotated, Any, Self

import msgspec
import structlog
import torch
from msgspec import UNSET, Meta, UnsetType
from torch import Tensor

from gossamer.common.buffers import Data
from gossamer.common.errors import GossamerError
from gossamer.common.out_of_memory import explain_out_of_memory, is_out_of_memory
from gossamer.common.size_policy import SizePolicy
from gossamer.training.data.batches.windows import Batch
from gossamer.training.data.sharing import ReadingState, SharedReader
from gossamer.training.devices import agreement
from gossamer.training.devices.allocator import trim_cache
from gossamer.training.devices.capabilities import gpu_multiplies_bf16
from gossamer.training.devices.card_report import CardReport
from gossamer.training.devices.selection import resolve_device
from gossamer.training.devices.unused_gpu import UnusedGpu, find_unused_gpu
from gossamer.training.inner.batch_runner import BatchRunner
from gossamer.training.inner.checks.card_watch import CardWatch, Check
from gossamer.training.inner.checks.device_check import check_optimizer
from gossamer.training.inner.checks.pass_check import Trial, is_rounded
from gossamer.training.inner.checks.sketch import Sketch
from gossamer.training.inner.document_losses import MEASURING_REMEDY, DocumentLosses, HeldOutScorer
from gossamer.training.inner.dropped_steps import DroppedSteps
from gossamer.training.inner.evaluation import held_out_accuracy, held_out_loss, held_out_sample
from gossamer.training.inner.execution import completed, micro_batches, rows_in
from gossamer.training.inner.language_task import LanguageTask
from gossamer.training.inner.lazy_copy import COPY_BLOCK, PendingCopies
from gossamer.training.inner.learner import HeldOutSample, SliceReport, Snapshot, UpdateReport, check_values
from gossamer.training.inner.loss import logit_chunks, summed_loss
from gossamer.training.inner.memory.memory_plan import MemoryPlan, out_of_memory_remedy
from gossamer.training.inner.objective import MeanLoss, Objective
from gossamer.training.inner.open_step import OpenStep, OpenUpdate
from gossamer.training.inner.optimizers import build_optimizer, forget_momentum, rate_in_run, step_in_parts
from gossamer.training.inner.precision import HALF_DTYPES, SCALE_MAX, SCALE_MIN, MixedPrecision
from gossamer.training.inner.private.dp_sgd import DpSgd, open_budget
from gossamer.training.inner.rate_rules import (
    UNSCALED,
    ModelScale,
    RateFactors,
    count_layers,
    rate_factors_in_run,
)
from gossamer.training.inner.row_scales import row_scales
from gossamer.training.inner.tasks import Task, TaskData, member_task
from gossamer.training.layout import ParameterLayout
from gossamer.training.models.forward.packed_inputs import packs_documents, probe_packing
from gossamer.training.models.loading.pretrained_weights import typical_matrix
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.models.tuning.tuned_checkpoint import decoder_keys
from gossamer.training.models.tuning.tuned_model import TunedModel
from gossamer.training.outer.swarm_scaling import scaled_rate
from gossamer.training.pooled_tensors import pooled_empty
from gossamer.training.privacy.randomness import Entropy
from gossamer.training.privacy.spent import PrivacySpent
from gossamer.training.replay.budget import token_weight
from gossamer.training.replay.replay import Replay
from gossamer.training.serialization import read_safetensors, safetensors_parts
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec, plan_hash
from gossamer.training.spec.sections import WhitenedSpec
from gossamer.training.spec.step_plan import StepPlan
from gossamer.training.tokens.shards.reader import reader_of

CHECKPOINT_FORMAT = "2"
TRIAL_HEADROOM = 64
"""A trial's loss is divided by this, because fp16's initial loss scale often overflows."""
NORM_BLOCK = 1 << 20
"""A CPU's fp32 sum of many more squares loses the small ones."""

log = structlog.get_logger()

Counter = Annotated[int, Meta(ge=0, le=2**62)]


class CheckpointError(GossamerError):
    """The checkpoint is corrupt, or belongs to another run or model."""


class _CheckpointMetadata(msgspec.Struct, frozen=True, kw_only=True):
    format: str
    run: str
    layout: str
    step: Counter
    tokens: Counter
    skipped: Counter | UnsetType = UNSET
    reading: str | UnsetType = UNSET
    """A ``ReadingState`` as JSON."""
    loss_scale: Annotated[int, Meta(ge=SCALE_MIN, le=SCALE_MAX)] | UnsetType = UNSET
    plan: str | UnsetType = UNSET


class Trainer:
    """The production ``Learner``. ``step`` and ``tokens`` count from the start of the run."""

    def __init__(
        self,
        spec: RunSpec,
        task: Task,
        plan: MemoryPlan | None = None,
        *,
        run: bytes,
        peer: str,
        entropy: Entropy = os.urandom,
    ) -> None:
        """Train on the task's device. Raises StreamingError, DeviceError or LedgerError.

        Without a ``plan``, batches are processed whole and without fast paths, in bf16 on a GPU that has it.
        Only a run with differential privacy uses ``entropy``.
        """
        self.spec = spec
        self.device = task.device
        self.step = 0
        self.stage = (0, spec.train.steps)
        self._plan = plan_hash(spec).hex() if spec.plan else UNSET
        self.swarm_gain = 1.0
        self.rate_factor = self._last_rate_factor = 1.0
        self.should_yield: Callable[[], bool] = lambda: False
        """Polled between steps. If it returns True, ``run_slice`` returns early."""
        self.should_suspend: Callable[[], bool] = lambda: False
        """Polled within steps. If it is true, ``run_slice`` returns, and its next call continues the step.

        The weights may change meanwhile. The gradient so far is kept, as the optimizer's momentum is.
        """
        self._open_step: OpenStep | None = None
        self.tokens = 0
        self._run = run
        self.task = task
        self.reader: SharedReader | None = None
        if spec.train.sampling == "disjoint" and self.task.sequences is not None:
            self.reader = reader_of(self.task.sequences, run=spec.train.reading_key(run), peer=peer)
        self.replay: Replay | None = None
        """Set by the caller, if it has a folder for it."""
        self.idle_steps = 0
        self._inherited_steps = 0
        self.dropped = DroppedSteps(str(self.device))
        self._unchecked: list[Tensor] = []
        """For each step of the slice, whether its gradient and its loss were finite. They stay on the device."""
        self._rate_and_norm = 0.0, torch.zeros(())
        self.last_update: UpdateReport | None = None
        """That of the last slice's last step, unless it was dropped."""
        self._model = self.task.model
        self.layout = ParameterLayout.of(self._model, spec.exchange.fragments)
        self._live = torch.zeros(self.layout.total, device=self.device)
        self._bind()
        self._prepare_updates(plan)
        self._pending_copies = PendingCopies()
        self._remedy = out_of_memory_remedy(self.device.type, plan)
        use_bf16 = spec.train.precision == "auto" and gpu_multiplies_bf16(self.device)
        autocast = plan.autocast if plan else "bf16" if use_bf16 else None
        self.precision = MixedPrecision(self._model, self.device, autocast)
        self._runner = BatchRunner(
            self._model, self.precision, plan, batch=self._steps.batch, accumulate=self._steps.batches
        )
        self.compilation, self.graphs = self._runner.compilation, self._runner.graphs
        if autocast == "fp16":
            self._runner.within_memory(self._check_fp16_range)
        self._runner.check_device(task.batch_tokens)
        self.watch: CardWatch | None = None
        if self.device.type not in ("cpu", "meta"):
            self.watch = CardWatch(str(self.device), self._cards)
            self._runner.within_memory(partial(check_optimizer, spec.optimizer, self.device))
        # The fused layers bypass the adapters' modules, where DP-SGD separates the records' gradients.
        if plan and plan.fast_paths and isinstance(spec.model, HuggingFaceSpec) and not spec.privacy:
            self._runner.use_fast_paths()
        self._objective: Objective = self._objective_of_run(entropy)

    def _objective_of_run(self, entropy: Entropy) -> Objective:
        if not self.spec.privacy:
            return MeanLoss(self._model, self._runner, self.precision, token_weight(self.spec.replay_share))
        assert isinstance(self.task, LanguageTask)
        budget = open_budget(self.spec, self.task, self._run)
        return DpSgd(
            self.spec, self.task, self.layout, self._runner, self.precision, budget=budget, entropy=entropy
        )

    @classmethod
    def build(
        cls,
        spec: RunSpec,
        data: TaskData,
        *,
        device: str,
        run: bytes = b"",
        peer: str = "",
        part: tuple[int, int] | None = None,
        plan: MemoryPlan | None = None,
        pretrained: Pretrained | None = None,
        folder: Path | None = None,
        entropy: Entropy = os.urandom,
    ) -> Self:
        """Build a task with ``member_task``, and its trainer. A trial outside any run omits ``run`` and ``peer``."""
        task = member_task(
            spec,
            data,
            device=device,
            run=run,
            peer=peer,
            part=part,
            plan=plan,
            pretrained=pretrained,
            folder=folder,
        )
        return cls(spec, task, plan, run=run, peer=peer, entropy=entropy)

    @torch.no_grad()
    def _check_fp16_range(self) -> None:
        """Turn fp16 off if the model overflows in it. Steps check this too, but an evaluation may come first."""
        parts = micro_batches(self.task.batch(0), self._runner.rows)
        batches = (completed(part, self._model, self.device) for part in parts)
        with self.precision.autocast():
            losses = [summed_loss(*chunk) for batch in batches for chunk in logit_chunks(self._model, batch)]
        if not all(loss.isfinite() for loss in losses):
            self.precision.turn_off_fp16()
            if isinstance(self.task, TunedModel):
                probe_packing(self._model)  # The first probe may have overflowed too.

    def _bind(self) -> None:
        """Make the trainable parameters views of the flat weights."""
        for name, live in self.layout.views(self._live).items():
            parameter = self._model.get_parameter(name)
            parameter.data = live.copy_(parameter.detach())

    def _prepare_updates(self, plan: MemoryPlan | None) -> None:
        """Allocate the flat gradient and the optimizer's state."""
        self._gradient = torch.zeros_like(self._live)
        for name, gradient in self.layout.views(self._gradient).items():
            self._model.get_parameter(name).grad = gradient
        factors = _rate_factors(self.spec, self.task, self.layout)
        heads = _head_names(self.spec, self.task)
        self._optimizer = build_optimizer(
            self.spec.optimizer,
            self.layout,
            self._live,
            self._gradient,
            factors,
            heads,
            state_on_host=bool(plan and plan.state_on_host),
        )

    @property
    def _steps(self) -> StepPlan:
        """It follows ``spec``, which the planner replaces in order to time several batch sizes."""
        return StepPlan.of(self.spec.train)

    @property
    def unit(self) -> str:
        """The unit of ``tokens`` and of losses: ``byte``, ``token`` or ``example``."""
        return self.task.unit

    @property
    def privacy(self) -> PrivacySpent | None:
        """None unless the run has differential privacy."""
        return self._objective.budget.spent if isinstance(self._objective, DpSgd) else None

    @property
    def _may_step(self) -> bool:
        return self.is_within_step or not (self.privacy and self.privacy.is_exhausted)

    def run_slice(self, steps: int) -> SliceReport:
        """Take up to ``steps`` inner steps. The loss is read back only at the end, to avoid stalling a GPU."""
        loss = torch.zeros((), device=self.device)
        targets_count = torch.zeros((), device=self.device, dtype=torch.int64)
        taken = 0
        while (
            taken < steps and self._may_step and not (taken and (self.should_yield() or not self.has_data()))
        ):
            with explain_out_of_memory("training", remedy=self._remedy):
                if (result := self._take_step()) is None:
                    break
            step_loss, step_targets = result
            loss += step_loss
            targets_count += step_targets
            taken += 1
        tokens = int(targets_count)
        self.tokens += tokens
        if taken:
            rate, norm = self._rate_and_norm
            self.last_update = UpdateReport(rate, norm.item()) if norm.isfinite() else None
        is_all_dropped = 0 < taken == self._count_dropped()
        mean_loss = math.nan if is_all_dropped else loss.item() / max(1, tokens)
        return SliceReport(taken, tokens, mean_loss if self._objective.reports_loss else None)

    def _count_dropped(self) -> int:
        steps, self._unchecked, before = self._unchecked, [], self.dropped.count
        for is_gradient_finite, is_loss_finite in torch.stack(steps).tolist() if steps else ():
            self.dropped.add(is_gradient_finite=is_gradient_finite, is_loss_finite=is_loss_finite)
        return self.dropped.count - before

    def has_data(self) -> bool:
        """Return whether the next step's data is ready. What follows it is prepared in the background."""
        if self.reader is None or self.is_within_step:
            return self._may_step
        return self._may_step and self.reader.prepare(self._steps.sequences)

    @property
    def is_within_step(self) -> bool:
        return self._open_step is not None or bool(self.replay and self.replay.is_writing)

    def reading(self) -> ReadingState | None:
        """Return the place in the data. An unfinished step does not count, so a restart reads its sequences again."""
        if self.reader is None:
            return None
        before = step.reading if (step := self._open_step) else None
        return before if before and before.rewinds == self.reader.rewinds else self.reader.state()

    def skip_steps(self, steps: int) -> None:
        self.step += steps
        self.idle_steps += steps

    def _take_step(self) -> tuple[Tensor, Tensor] | None:
        """Take one step, or continue a suspended one.

        Return the summed loss and the target count, or None if the step is suspended.
        """
        if not (self._open_step or self._write_replay()):
            return None
        step = self._open_step = self._open_step or self._begin_step()
        while step.update is None or self._runner.has_changed:
            if not self._runner.within_memory(partial(self._accumulate_gradient, step)):
                return None
            step.passes, step.update = None, self._begin_update(step)
        return self._continue_update(step, step.update)

    def _begin_step(self) -> OpenStep:
        self._follow_repair()
        reading, batches = self.reading(), self._next_batches()
        counts = self._objective.count(batches)
        rate = self.rate_factor * rate_in_run(
            self.spec.optimizer, self.spec.train.steps, self.step, self.stage, self.spec.first_step
        )
        rate = scaled_rate(rate, self.swarm_gain)
        return OpenStep(batches, counts, reading, rate, self.swarm_gain, self._replayed())

    def _write_replay(self) -> bool:
        """Return False if the writing is suspended."""
        first, last = self.stage
        progress = min(max(self.step, first), last) / self.spec.train.steps
        return not self.replay or self.replay.write(
            self.step - self.idle_steps, progress, self.should_suspend
        )

    def _replayed(self) -> Sequence[Batch]:
        if not (self.replay and isinstance(self.task, LanguageTask)):
            return ()
        return [self.task.as_batch(each) for each in self.replay.sequences(self.step)]

    def _follow_repair(self) -> None:
        """The momentum from a spike or an undone plan would drive the restored weights straight back."""
        if self.rate_factor < self._last_rate_factor:
            self._before_update()
            forget_momentum(self._optimizer)
        self._last_rate_factor = self.rate_factor

    def _next_batches(self) -> list[Batch]:
        batch, batches = self._steps
        if isinstance(self._objective, DpSgd):
            if self.reader:
                self.reader.take(self._steps.sequences)  # It reads a public count, and only paces the run.
            return self._objective.sample()
        if self.reader is None:
            return [self.task.batch(self.step * batches + index) for index in range(batches)]
        return [self.task.batch_of(self.reader.take(batch)) for _ in range(batches)]

    @property
    def _cards(self) -> int:
        return 1

    def _own_share(self, batches: Sequence[Batch]) -> Sequence[Batch]:
        return batches

    def _accumulate_gradient(self, step: OpenStep) -> bool:
        """Return whether the gradient is complete. After an error, the next call starts it again."""
        passes, step.passes, step.update = step.passes, None, None
        if passes is None or self._runner.has_changed:
            self._gradient.zero_()
            batches = [*self._own_share(step.batches), *step.replayed]  # The largest graph comes first.
            passes, step.losses = deque(self._objective.split(batches)), []
            if self.watch:
                step.check = self.watch.begin(
                    len(passes), self._tolerance, records_anew=self.graphs.records_anew
                )
        with self._runner.with_fixed_weights():
            while passes:
                if step.check:
                    self._take_checked_pass(step, step.check, passes)
                else:
                    step.losses += self._objective.accumulate(self._gradient, passes.popleft(), step)
                is_in_pair = step.check and step.check.passes == 1
                if passes and not is_in_pair and self.should_suspend():
                    break
        step.passes = passes
        return not passes

    def _take_checked_pass(self, step: OpenStep, check: Check, passes: deque[list[Batch]]) -> None:
        """Take the step's first pass anew. The last time counts for the step. Raises WrongGradients."""
        assert self.watch
        began_s = self.watch.clock()
        self._gradient.zero_()
        with self.graphs.unrecorded() if check.is_plain_next else nullcontext():
            step.losses = self._objective.accumulate(self._gradient, passes[0], step)
        if not check.passes:  # The step would have taken one pass anyway.
            self._gradient[:1].cpu()
            began_s = self.watch.clock()
        if self.watch.add(check, Sketch.of(self._model), began_s):
            step.check = None
            passes.popleft()

    @property
    def _dtype(self) -> torch.dtype:
        """The coarsest in which a step computes."""
        half = self.precision.dtype
        dtypes = [HALF_DTYPES[half]] if half else [each.dtype for each in self._model.parameters()]
        return next((each for each in dtypes if each in HALF_DTYPES.values()), torch.float32)

    def _tolerance(self) -> float:
        dtype, slack = agreement.for_layer(self._dtype, is_rounded(self._model))
        return slack * agreement.TOLERANCES[dtype]

    @property
    def card(self) -> CardReport | None:
        """None on a CPU."""
        return msgspec.structs.replace(self.watch.report, paths=self._runner.paths) if self.watch else None

    def _finish_gradient(self, step: OpenStep) -> Tensor:
        return self._objective.finish(self._gradient, step)

    def _begin_update(self, step: OpenStep) -> OpenUpdate | None:
        """Return None if the gradient has overflowed in fp16, and must be computed again."""
        loss = self._finish_gradient(step)
        if not self.precision.unscale_(self._gradient, loss, self.step):
            return None
        norm = self._clip()
        is_finite = torch.stack([norm, loss]).isfinite()
        return OpenUpdate(loss, is_finite, norm, step_in_parts(self._optimizer, step.rate, step.swarm_gain))

    def _continue_update(self, step: OpenStep, update: OpenUpdate) -> tuple[Tensor, Tensor] | None:
        self._before_update()
        for _ in update.parts:
            # The momentum is now ahead of the weights, which only a large model's checkpoints allow.
            if self._is_large and self.should_suspend():
                return None
        self._rate_and_norm = step.rate, update.gradient_norm
        self._unchecked.append(is_finite := update.is_finite)
        self.step, self._open_step = self.step + 1, None
        trim_cache(self.device, self.step)
        # A dropped step must not add to the member's weight in merges.
        return torch.where(is_finite[0], update.loss, 0.0), int(step.target_counts.sum()) * is_finite[0]

    def _before_update(self) -> None:
        """Finish the pending copies that must reflect a single step. For a small model, all of them do."""
        self._pending_copies.finish(only_exact=self._is_large)

    @property
    def _is_large(self) -> bool:
        return SizePolicy.of_weights(self._live.nbytes).copies_while_training

    def compile(self, *, only_if_faster: bool) -> str | None:
        """Train with ``torch.compile`` if it gives the same gradient. Otherwise return the reason."""
        self.graphs.turn_off()
        start = partial(self.compilation.start, only_if_faster=only_if_faster)
        return self._obstacle(needs_fixed_shapes=only_if_faster) or self._tried(start)

    def record(self, *, only_if_faster: bool) -> str | None:
        """Train through CUDA graphs if they give the same gradient. Otherwise return why not, and warn of a fault."""

        def start(trial: Trial) -> str | None:
            context = self.task.batch_tokens // self._steps.batch
            reason, is_fault = self._runner.start_graphs(trial, context, only_if_faster=only_if_faster)
            if is_fault:
                log.warning("CUDA graphs failed their self-test: training without them", reason=reason)
            return reason

        return self._obstacle(needs_fixed_shapes=True) or self._tried(start)

    def _obstacle(self, *, needs_fixed_shapes: bool) -> str | None:
        if self.spec.privacy:
            return "the run has differential privacy"
        if self._runner.is_streaming:
            return "the model's layers are streamed"
        if needs_fixed_shapes and isinstance(self.task, TunedModel) and not packs_documents(self._model):
            return "the model's inputs change shape with every batch"
        return None

    def _tried(self, start: Callable[[Trial], str | None]) -> str | None:
        if self._open_step:
            self._open_step.passes = self._open_step.update = None
        self._pending_copies.finish()
        try:
            return start(self._trial())
        except (RuntimeError, MemoryError) as error:
            if not is_out_of_memory(error):
                raise
        gc.collect()  # Reference cycles hold the trial's tensors, and the next step needs their memory.
        return "its self-test ran out of memory"

    def _trial(self) -> Trial:
        share = self._own_share([self.task.batch(0)] * self._steps.batches)
        sizes = [self._runner.rows, 1] if self.spec.replay_share else [self._runner.rows]
        by_rows = {
            rows_in(part): part for rows in sizes for batch in share for part in micro_batches(batch, rows)
        }
        objective = self._objective
        assert isinstance(objective, MeanLoss)

        def backward(batch: Batch) -> Tensor:
            divisor = torch.tensor(TRIAL_HEADROOM * batch[1].numel())
            with self._runner.with_fixed_weights():
                return self._runner.train([batch], partial(objective.backward, divisor=divisor))[0]

        return Trial(self._model, backward, self._gradient, list(by_rows.values()), self._dtype)

    def _clip(self) -> Tensor:
        """Clip the gradient, or zero it if it is not finite. Return its norm before that."""
        clip_norm = self.spec.optimizer.clip_norm
        norm = gradient_norm(self._gradient)
        if self.device.type != "cpu":
            # Avoid reading the norm back, which would synchronize with the device.
            self._gradient.mul_((clip_norm / norm).clamp_(max=1.0))
            self._gradient.nan_to_num_(nan=0.0, posinf=0.0, neginf=0.0)
        elif not math.isfinite(value := norm.item()):
            self._gradient.zero_()
        elif value > clip_norm:
            self._gradient.mul_(clip_norm / value)
        return norm

    def read(self, fragment: int | None = None) -> Tensor:
        slot = self._live if fragment is None else self.layout.cut(self._live, fragment)
        return pooled_empty(len(slot)).copy_(slot)

    def peek(self, at: slice) -> Tensor:
        part = self._live[at]
        return part if part.is_cpu else pooled_empty(len(part)).copy_(part)

    def lazy_read_into(self, out: Tensor, start: int = 0) -> Callable[[], None]:
        """Start copying the weights as they are now. The result completes the copy, and any thread may call it."""
        weights = self._live[start : start + len(out)]
        return self._pending_copies.begin([(out, weights)], is_exact=True).finish

    def add_change(self, change: Tensor, start: int = 0) -> None:
        """Add a finite change to the weights from ``start`` on, in blocks to spare the device's memory."""
        self._before_change()
        weights = self._live[start : start + len(change)]
        for live, part in zip(torch.split(weights, COPY_BLOCK), torch.split(change, COPY_BLOCK), strict=True):
            live.add_(part.to(self.device))

    def write(self, values: Tensor) -> None:
        check_values(values, self.layout.total)
        self._before_change()
        self._live.copy_(values)

    def _before_change(self) -> None:
        self._pending_copies.finish()
        if self._open_step and self._open_step.check:
            self._open_step.check.note_new_weights()

    def evaluate(self, values: Tensor | None = None, *, bytes_max: int | None = None) -> float:
        """Return the held-out loss per ``unit``. Nodes with the same held-out data evaluate on the same subset."""
        return self._evaluate_within_memory(
            lambda: held_out_loss(self.task, self._weights(values), bytes_max, self._runner)
        )

    @cached_property
    def scorer(self) -> HeldOutScorer:
        return HeldOutScorer(self.task, self._runner)

    def document_losses(self, values: Tensor | None = None) -> DocumentLosses:
        return self.scorer.losses(self.layout.views(self._live if values is None else values))

    def held_out_sample(self) -> HeldOutSample:
        sample = held_out_sample(self.task, self.spec.train, self._weights, self._runner)
        return replace(
            sample, pieces=[partial(self._evaluate_within_memory, piece) for piece in sample.pieces]
        )

    def _evaluate_within_memory[T](self, evaluate: Callable[..., T], *arguments: object) -> T:
        with explain_out_of_memory("measuring the held-out loss", remedy=MEASURING_REMEDY):
            return self._runner.within_memory(partial(evaluate, *arguments), is_evaluation=True)

    def accuracy(self, values: Tensor | None = None) -> float:
        return held_out_accuracy(self.task, self._weights(values))

    @torch.inference_mode()
    def _weights(self, values: Tensor | None) -> dict[str, Tensor]:
        return self.layout.views(self._live if values is None else values.to(self.device))

    def save(self) -> bytes:
        return b"".join(map(bytes, self.snapshot()))

    def snapshot(self) -> Snapshot:
        """Capture a checkpoint now, as a stream that another thread may read while training continues.

        For a large model, the weights may be a few steps ahead of the recorded step, and the optimizer state
        is read in place. This is safe because the state consists of moving averages and AdamW's second moment
        is read last, so it includes every gradient that the first moment does. Whitened updates are normalized, so
        covariances from different steps cannot lengthen them.
        """
        header = _CheckpointMetadata(
            format=CHECKPOINT_FORMAT,
            run=self._run.hex(),
            layout=self.layout.digest.hex(),
            step=self.step,
            tokens=self.tokens,
            skipped=self.idle_steps or UNSET,
            reading=msgspec.json.encode(self.reading()).decode() if self.reader else UNSET,
            loss_scale=self.precision.loss_scale if self.precision.dtype == "fp16" else UNSET,
            plan=self._plan,
        )
        vectors = self._vectors()
        copies = {
            name: pooled_empty(len(vectors[name]), spill=self._is_large)
            for name in (["weights"] if self._is_large else vectors)
        }
        copy = self._pending_copies.begin((buffer, vectors[name]) for name, buffer in copies.items())
        vectors |= copies

        def parts() -> Iterator[bytes | memoryview]:
            copy.finish()
            yield from safetensors_parts(vectors, metadata_as_text(header))

        return parts()

    def load(self, data: Data) -> None:
        vectors, header, reading = read_checkpoint(data, self._run, self.layout)
        self._load_vectors(vectors, self._vectors())
        self.step, self.tokens, self._open_step = header.step, header.tokens, None
        self.idle_steps = min(header.skipped or 0, self.step)
        self._resume_optimizer()
        self.precision.loss_scale = header.loss_scale or self.precision.loss_scale
        if header.plan != self._plan and self.spec.is_undoing:
            self._last_rate_factor = math.inf
        if self.reader and reading and (header.plan == self._plan or reading.digest == self.reader.digest):
            self.reader.resume(reading)

    def inherit(self, metadata: Mapping[str, str], read: Callable[[str], Tensor]) -> None:
        """Take only the optimizer's state from a checkpoint of another run. Raises CheckpointError unless it fits."""
        if metadata.get("layout") != self.layout.digest.hex():
            raise bad_checkpoint("it has other parameters")
        self._load_vectors({name: read(name) for name in self._optimizer.state}, self._optimizer.state)
        self._inherited_steps = int(metadata["step"]) - int(metadata.get("skipped", 0))
        self._resume_optimizer()

    def _load_vectors(self, vectors: Mapping[str, Tensor], own: Mapping[str, Tensor]) -> None:
        if vectors.keys() != own.keys():
            raise bad_checkpoint(f"it holds {', '.join(sorted(vectors)) or 'nothing'}")
        for name, vector in vectors.items():
            if vector.dtype != torch.float32:
                raise bad_checkpoint(f"{name} is {vector.dtype}")
            try:
                check_values(vector, own[name].numel())
            except ValueError as error:
                raise bad_checkpoint(f"{name}: {error}") from error
        if fault := self._optimizer.check_state(vectors):
            raise bad_checkpoint(fault)
        self._pending_copies.finish()
        for name, vector in vectors.items():
            own[name].copy_(vector)

    def _resume_optimizer(self) -> None:
        self._optimizer.resume(self._inherited_steps + self.step - self.idle_steps)

    def _vectors(self) -> dict[str, Tensor]:
        return {"weights": self._live, **self._optimizer.state}


def gradient_norm(gradient: Tensor) -> Tensor:
    if gradient.is_cpu and len(gradient) > NORM_BLOCK:
        gradient = torch.stack(
            [torch.linalg.vector_norm(block) for block in torch.split(gradient, NORM_BLOCK)]
        )
    norm: Tensor = torch.linalg.vector_norm(gradient)
    return norm


def read_checkpoint(
    data: Data, run: bytes, layout: ParameterLayout
) -> tuple[dict[str, Tensor], _CheckpointMetadata, ReadingState | None]:
    """Parse a checkpoint of ``run``, without validating its vectors. Raises CheckpointError."""
    try:
        vectors, metadata = read_safetensors(data)
        header = msgspec.convert(metadata, _CheckpointMetadata, strict=False)
        reading = msgspec.json.decode(header.reading, type=ReadingState) if header.reading else None
    except (ValueError, msgspec.DecodeError) as error:
        raise bad_checkpoint(str(error)) from error
    if (header.format, header.run, header.layout) != (CHECKPOINT_FORMAT, run.hex(), layout.digest.hex()):
        raise bad_checkpoint("it belongs to another run, model or version")
    return vectors, header, reading


def _head_names(spec: RunSpec, task: Task) -> list[str]:
    if not isinstance(task, TunedModel):
        return []
    model: Any = task.model
    weight = getattr(model.get_output_embeddings(), "weight", None)
    return [name for name, parameter in model.named_parameters() if parameter is weight]


def _rate_factors(spec: RunSpec, task: Task, layout: ParameterLayout) -> RateFactors:
    """Return the learning-rate factors for the base model's weights, which are 1 unless the spec asks for them."""
    if not spec.scales_with_weights:
        return UNSCALED
    if not isinstance(task, TunedModel) or task.folder is None:
        return UNSCALED  # No weights are loaded yet, so this trainer only evaluates weights that it is given.
    magnitude, width = typical_matrix(task.pretrained.weights_in(task.folder), decoder_keys(task))
    layers = count_layers(span.name for span in layout.spans)
    factors = rate_factors_in_run(spec, ModelScale(magnitude, width, layers, row_scales(task)))
    factor = factors.b if isinstance(spec.optimizer, WhitenedSpec) else factors.adamw
    log.info(
        "scaled the learning rate for this model", rate=float(f"{factor * spec.optimizer.learning_rate:.2g}")
    )
    return factors


def unused_gpu(device: str) -> UnusedGpu | None:
    """Return the GPU that ``device = "auto"`` skips in favour of the CPU, if any."""
    return find_unused_gpu() if device == "auto" and resolve_device(device).type == "cpu" else None


def metadata_as_text(header: msgspec.Struct) -> dict[str, str]:
    return {key: str(value) for key, value in msgspec.structs.asdict(header).items() if value is not UNSET}


def bad_checkpoint(reason: str) -> CheckpointError:
    return CheckpointError(
        f"cannot resume from this checkpoint: {reason}",
        why="training must not continue from weights that may be damaged",
        fix="run the version of gossamer that wrote it, or move the run's checkpoints folder away to restart from the"
        " last merged model and repeat this node's steps",
    )
