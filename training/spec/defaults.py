"""What a swarm does unless it is told otherwise.

Owns the run spec of ``gossamer testnet up`` and of ``gossamer train new``, for a model that begins with nothing and for
one that was trained before. All begin alike, train by themselves, and merge every few steps: what each has learned
travels as a difference from the last merge, and the average of these differences moves everybody (DiLoCo, arXiv
2311.08105).
"""

from __future__ import annotations

from typing import Literal

from msgspec import UNSET

from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import (
    AdamWSpec,
    ExchangeSpec,
    JsonlDataSpec,
    MergeSpec,
    MuonSpec,
    NesterovSpec,
    ScheduleSpec,
    StdlibDataSpec,
    TextDataSpec,
    TrainSpec,
)

EVERY_STEPS = 15
"""Between merges. With 2-bit differences four nodes send over 200 times fewer bytes than data-parallel training."""

WARMUP_STEPS = 100
"""With 20 most models of this size lose in their first steps what they need to copy from the text before, and never get
it back: 300 steps later they are a tenth behind, and so they end."""

MUON_MOMENTUM = 0.9
"""Less than one node alone is best off with: a merge moves the weights, and older gradients are of where they were."""

SMALL_PARAMETERS = 500_000_000
"""Smaller models bear higher learning rates. Those of a small one are the best of three that were measured with
distilgpt2 (docs/QUALITY.md); those of a large one are what people commonly take."""

ADAPTERS_RATE, SMALL_ADAPTERS_RATE = 2e-4, 1e-3
"""Of adapters, which begin with nothing."""

WHOLE_RATE, SMALL_WHOLE_RATE = 1e-5, 5e-5
"""Of a whole model that was trained before, which is to keep what it knows."""

TUNING_EVERY_STEPS = 30
"""Between merges of 4-bit differences."""

TUNING_STEPS = 300
TUNING_STEPS_MIN = 20

TUNING_WARMUP_STEPS = 10
"""Enough for AdamW to learn the size of its gradients."""

TUNING_BETA2 = 0.999
"""Batches are small and gradients differ much: their size is better averaged over many."""

TOKENS_PER_STEP = 2048
"""Of each member with a GPU; a swarm learns from several times as many."""

PROCESSOR_TOKENS_PER_STEP = 512
"""The same without one: seconds for a small model."""

PROCESSOR_WORK = 3_000_000_000_000
"""Parameters times tokens that a processor is given to do: with four members and one alone on two cores it takes a
quarter of an hour."""

TUNING_HELD_OUT_BYTES = 32 << 10
"""A processor measures a small model on them in seconds."""

TUNING_OUTER = NesterovSpec(rate=1.0, momentum=0.3, warmup=0.5, wire="e3m0")
"""First the plain average of what members have learned, which was measured to be the best length of a step. Later, when
learning rates have fallen, longer steps are better."""

MERGE = MergeSpec(period_s=30.0)
"""A crashed member is dropped from the quorum after three periods, so merges resume within two minutes."""

_DATA: dict[str, type[StdlibDataSpec | TextDataSpec | JsonlDataSpec]] = {
    "stdlib": StdlibDataSpec,
    "text": TextDataSpec,
    "jsonl": JsonlDataSpec,
}


def default_run(name: str) -> RunSpec:
    """The spec of a new run called ``name``, of a model that begins with nothing.

    Half the bits buy twice as many merges, which suit Muon better; the outer momentum is one that young models are
    spared.
    """
    return RunSpec(
        name=name,
        init="shared",
        optimizer=MuonSpec(
            learning_rate=0.04,
            adamw_learning_rate=6e-3,
            warmup_steps=WARMUP_STEPS,
            momentum=MUON_MOMENTUM,
            weight_decay=0.02,
            beta2=0.99,
        ),
        schedule=ScheduleSpec(preset="every"),
        exchange=ExchangeSpec(every_steps=EVERY_STEPS),
        merge=MERGE,
        outer=NesterovSpec(rate=1.0, momentum=0.6, warmup=0.3, wire="nf2"),
    )


def tuning_context(positions: int | None, *, accelerated: bool) -> int:
    """Tokens that a trained model, which knows so many ``positions``, is shown at once: most conversations have fewer.

    ``accelerated``: whether members have GPUs."""
    context = TOKENS_PER_STEP // 2 if accelerated else PROCESSOR_TOKENS_PER_STEP
    return min(context, positions or context)


def fine_tuning_run(
    name: str,
    *,
    model: HuggingFaceSpec,
    source: Literal["stdlib", "text", "jsonl"],
    parameters: int,
    accelerated: bool,
) -> RunSpec:
    """The spec of a new run called ``name`` that goes on with a ``model`` trained before, or trains its adapters.

    ``parameters``: how many the model has. ``accelerated``: whether members have GPUs."""
    small = parameters < SMALL_PARAMETERS
    whole, adapters = (SMALL_WHOLE_RATE, SMALL_ADAPTERS_RATE) if small else (WHOLE_RATE, ADAPTERS_RATE)
    tokens = TOKENS_PER_STEP if accelerated else PROCESSOR_TOKENS_PER_STEP
    steps = TUNING_STEPS
    if not accelerated:
        steps = min(steps, max(TUNING_STEPS_MIN, PROCESSOR_WORK // (max(1, parameters) * tokens)))
    return RunSpec(
        name=name,
        init="shared",
        model=model,
        data=_DATA[source](held_out_bytes=TUNING_HELD_OUT_BYTES),
        optimizer=AdamWSpec(
            learning_rate=whole if model.lora is UNSET else adapters,
            warmup_steps=TUNING_WARMUP_STEPS,
            weight_decay=0.0,
            beta2=TUNING_BETA2,
        ),
        train=TrainSpec(steps=steps, batch=max(1, tokens // model.context)),
        schedule=ScheduleSpec(preset="every"),
        exchange=ExchangeSpec(every_steps=TUNING_EVERY_STEPS),
        merge=MERGE,
        outer=TUNING_OUTER,
    )
