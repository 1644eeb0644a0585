"""The step size, the optimizer and the length of runs that train all weights on plain text.

They depend on the model and the data, so they are written into the spec. docs/PRETRAINING.md lists their sources.
"""

import math
from dataclasses import dataclass

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.recommended import LINEAR_DECAY, PRETRAINING, SHARDED_PRETRAINING
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import AdamWSpec, MuonSpec, NesterovSpec

TOKENS_PER_PARAMETER = 20
"""The default length, over all members. It gives the lowest loss for the computation spent."""

REFERENCE_STEPS, REFERENCE_STEP_TOKENS, REFERENCE_WIDTH = 2500, 1 << 19, 768
REFERENCE_RATE, REFERENCE_ADAMW_RATE, REFERENCE_WARMUP_STEPS = 0.02, 0.008, 40
"""The run on which nanochat was tuned."""
BATCH_EXPONENT = 0.383
"""The best batch grows with this power of a run's tokens."""
MEMBERS = 8
"""The steps of this many members add up to the best batch."""

CONTINUED_RATE_BY_WIDTH = 0.1
"""AdamW's rate times the model's width. Pythia was pretrained with about 0.4, in far larger batches."""

BATCH_TOKENS_MAX = 1 << 14
"""A larger step accumulates several batches."""
CPU_STEP_TOKENS_MAX = 1 << 13
"""Enough that Muon's own arithmetic is a small part of a step."""

SHARDS = 4
"""More would gain little, and each merge has its round trips and its record."""
SHARDED_VALUES_MIN = 1 << 25
"""From this size, sending a shard at 20 Mbit/s takes longer than a merge's round trips and a GPU's step."""


def is_pretraining(spec: RunSpec) -> bool:
    """A fine-tune of all weights scales its learning rate to the base model's, and has another outer step."""
    if spec.lora:
        return bool(spec.lora.train_rows) and spec.measures_forgetting
    trains_all = isinstance(spec.model, HuggingFaceSpec)
    is_continued = trains_all and (spec.adapts_momentum or spec.sends_signs) and not spec.scales_with_weights
    return spec.is_from_scratch or is_continued


def pretraining_outer(*, is_sharded: bool) -> NesterovSpec:
    if is_sharded:
        return msgspec.convert(SHARDED_PRETRAINING["outer"] | {"shards": SHARDS}, NesterovSpec)
    return msgspec.convert(PRETRAINING["outer"], NesterovSpec)


def pretraining_context(positions: int | None, *, for_gpus: bool) -> int:
    context = 2048 if for_gpus else 512
    return min(context, positions or context)


def with_pretraining_held_out(spec: RunSpec, *, for_gpus: bool) -> RunSpec:
    """A CPU would need an hour to evaluate what a GPU does. A pretrained model is also watched for forgetting."""
    data = replace(
        spec.data,
        held_out_bytes=1 << 20 if for_gpus else 64 << 10,
        measure_forgetting=UNSET if spec.is_from_scratch else True,
    )
    return replace(spec, data=data)


def with_step_size(spec: RunSpec, step_tokens: int, tokens: float) -> RunSpec:
    """Return ``spec`` with steps of about ``step_tokens``, and the warm-up for a run of ``tokens``."""
    assert isinstance(spec.model, HuggingFaceSpec)
    context = spec.model.context
    sequences = max(1, step_tokens // context)
    batch = min(sequences, max(1, BATCH_TOKENS_MAX // context))
    accumulate = round(sequences / batch)
    spec = replace(
        spec, train=replace(spec.train, batch=batch, accumulate=accumulate if accumulate > 1 else UNSET)
    )
    warmup = warmup_steps(tokens / spec.step_tokens)
    return replace(spec, optimizer=replace(spec.optimizer, warmup_steps=warmup))


def warmup_steps(steps: float) -> int:
    return min(max(round(steps / 100), REFERENCE_WARMUP_STEPS), MEMBERS * REFERENCE_WARMUP_STEPS)


@dataclass(frozen=True, slots=True, kw_only=True)
class Pretraining:
    parameters: int
    width: int
    for_gpus: bool

    @property
    def usual_tokens(self) -> int:
        return TOKENS_PER_PARAMETER * self.parameters

    def applied_to(self, spec: RunSpec) -> RunSpec:
        """Turn a fine-tune of all weights into pretraining."""
        spec = with_pretraining_held_out(spec, for_gpus=self.for_gpus)
        outer = pretraining_outer(is_sharded=self.for_gpus and self.parameters >= SHARDED_VALUES_MIN)
        return self.sized(replace(spec, outer=outer), self.usual_tokens)

    def sized(self, spec: RunSpec, tokens: float) -> RunSpec:
        """Return ``spec`` with the step size and the optimizer for a run of ``tokens``. Its steps stay as they are."""
        spec = with_step_size(spec, self._step_tokens(tokens), tokens)
        optimizer = self.muon(tokens / spec.step_tokens) if spec.is_from_scratch else self._adamw(tokens)
        return replace(spec, optimizer=replace(optimizer, warmup_steps=spec.optimizer.warmup_steps))

    def _step_tokens(self, tokens: float) -> int:
        """Return a power of two. Even a short run has the steps of the reference, because its members divide them."""
        length = tokens / (REFERENCE_STEPS * REFERENCE_STEP_TOKENS)
        best = round(math.log2(REFERENCE_STEP_TOKENS * length**BATCH_EXPONENT / MEMBERS))
        size = 1 << max(0, min(best, math.floor(math.log2(tokens / REFERENCE_STEPS))))
        return size if self.for_gpus else min(size, CPU_STEP_TOKENS_MAX)

    def muon(self, steps: float) -> MuonSpec:
        factor = min(1.0, REFERENCE_STEPS / steps) ** 0.25
        return replace(
            msgspec.convert(PRETRAINING["optimizer"], MuonSpec),
            learning_rate=_rounded(factor * REFERENCE_RATE),
            adamw_learning_rate=_rounded(
                factor * REFERENCE_ADAMW_RATE * math.sqrt(REFERENCE_WIDTH / self.width)
            ),
        )

    def _adamw(self, tokens: float) -> AdamWSpec:
        """A short run cannot recover from a high rate, so its rate approaches that of a fine-tune."""
        rate = CONTINUED_RATE_BY_WIDTH / self.width * min(1.0, tokens / self.parameters) ** 0.25
        return AdamWSpec(learning_rate=_rounded(rate), beta2=0.99, scale_with_weights=False, **LINEAR_DECAY)


def _rounded(rate: float) -> float:
    return float(f"{rate:.2g}")
