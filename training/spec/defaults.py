"""The run specs that ``gossamer testnet up`` and ``gossamer train new`` generate.

There is one for training from scratch and one for fine-tuning. Both use DiLoCo (arXiv 2311.08105): all
members start from the same weights, train locally, and average their pseudo-gradients as often as their
connections allow. Learning rates are those of a single machine, because the node scales them with the swarm.
docs/QUALITY.md has the measurements behind these values.
"""

from __future__ import annotations

from typing import Literal

from msgspec import UNSET
from msgspec.structs import replace

from gossamer.training.spec.models import CustomSpec, HuggingFaceSpec
from gossamer.training.spec.run_spec import OPEN_ENDED, RunSpec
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

ADAPTIVE = ScheduleSpec(preset="adaptive")

EXCHANGE = ExchangeSpec(every_steps=2)
"""The shortest interval between merges. Each doubling costs the swarm some of its advantage over one machine."""

WARMUP_STEPS = 100
"""With only 20 warm-up steps, most models of this size permanently lose the ability to copy from their
context. Their loss is about 10% higher 300 steps later, and they never catch up.
"""

MUON_MOMENTUM = 0.9
"""Below the single-node optimum, because merges make older gradients stale."""

ADAPTERS_RATE, FULL_TUNING_RATE = 2e-4, 1e-5
"""The common learning rates for large models. ``optimizer.scale_with_weights`` raises them for small ones."""

TUNING_STEPS = 300
TUNING_STEPS_MIN = 20

TUNING_WARMUP_STEPS = 10
"""Enough for AdamW to estimate the scale of the gradients."""

TUNING_BETA1 = 0.6
"""One machine measured best between 0.5 and 0.75 in runs of a few hundred steps. A swarm shortens it further."""

TUNING_BETA2 = 0.999
"""Small batches give noisy gradients, so the second moment is averaged over many steps."""

TOKENS_PER_STEP = 2048
"""Per member with a GPU. The swarm's effective batch is several times larger."""

CPU_TOKENS_PER_STEP = 512
"""Per member without a GPU. A small model then takes seconds per step."""

CPU_SHORT_CONTEXT = 256
"""The context and the tokens per step on a CPU, if the examples fit. Twice as many steps then take the same time."""

CPU_WORK_BUDGET = 3_000_000_000_000
"""CPU budget in parameters times tokens: about 15 minutes for four members and a baseline node on two cores."""

TUNING_HELD_OUT_BYTES = 32 << 10
"""Small enough that a CPU evaluates a small model in seconds."""

TUNING_OUTER = NesterovSpec(
    rate=1.0, momentum=0.0, wire="nf2", variance_correction=True, scale_with_swarm=True
)
"""Variance correction lengthens the averaged step enough. Outer momentum on top of it overshoots."""

REPLICATED_NF2_RATE = 1.13
"""NF2 shortens a sum to 0.88 of its length. Replicated sums have no error feedback, so the rate makes up for it."""

MERGE = MergeSpec(period_s=30.0, robust=True)
"""A crashed member is dropped from the quorum after three periods, so merges resume within two minutes."""

_DATA: dict[str, type[StdlibDataSpec | TextDataSpec | JsonlDataSpec]] = {
    "stdlib": StdlibDataSpec,
    "text": TextDataSpec,
    "jsonl": JsonlDataSpec,
}


def default_run(name: str) -> RunSpec:
    """Return the spec of a new run that trains a model from scratch.

    A 2-bit codec allows twice as many merges as a 4-bit one on the same connection. The outer momentum, which
    matters if merges are far apart, is warmed up because it hurts early in training.
    """
    return RunSpec(
        name=name,
        init="shared",
        optimizer=MuonSpec(
            learning_rate=0.02,
            adamw_learning_rate=3e-3,
            warmup_steps=WARMUP_STEPS,
            momentum=MUON_MOMENTUM,
            weight_decay=0.02,
            beta2=0.99,
        ),
        train=TrainSpec(sampling="disjoint"),
        schedule=ADAPTIVE,
        exchange=EXCHANGE,
        merge=MERGE,
        outer=NesterovSpec(
            rate=1.0, momentum=0.6, warmup=0.3, wire="nf2", variance_correction=True, scale_with_swarm=True
        ),
    )


def custom_run(name: str, model: CustomSpec, *, every_steps: int = EXCHANGE.every_steps) -> RunSpec:
    """Return the spec of a run that the members' own programs train.

    Its first merge is the founder's weights, so members need not initialize their models alike.
    """
    return RunSpec(
        name=name,
        model=model,
        train=OPEN_ENDED,
        schedule=ADAPTIVE,
        exchange=ExchangeSpec(every_steps=every_steps),
        merge=MERGE,
        outer=replace(TUNING_OUTER, scale_with_swarm=UNSET),
    )


def for_new_run(spec: RunSpec) -> RunSpec:
    """Return ``spec`` with the current rules for reading data, which existing runs must not adopt."""
    if not isinstance(spec.data, TextDataSpec | JsonlDataSpec):
        return spec
    return replace(spec, data=replace(spec.data, reader=2))


def for_strangers(spec: RunSpec) -> RunSpec:
    """Return ``spec`` with the rules for a run that anyone can join."""
    outer = spec.outer
    if isinstance(outer, NesterovSpec) and outer.wire == "nf2" and outer.rate == 1.0:
        outer = replace(outer, rate=REPLICATED_NF2_RATE)
    return replace(spec, outer=outer, merge=replace(spec.merge, robust=True, replicas=2, newcomers="earned"))


def tuning_context(positions: int | None, *, accelerated: bool, short_examples: bool = False) -> int:
    """Return the context length for fine-tuning, at most the model's ``positions``. Most conversations are shorter.

    ``short_examples`` is true if the examples fit into ``CPU_SHORT_CONTEXT``.
    """
    on_cpu = CPU_SHORT_CONTEXT if short_examples else CPU_TOKENS_PER_STEP
    context = TOKENS_PER_STEP // 2 if accelerated else on_cpu
    return min(context, positions or context)


def fine_tuning_run(
    name: str,
    *,
    model: HuggingFaceSpec,
    source: Literal["stdlib", "text", "jsonl"],
    parameters: int,
    accelerated: bool,
) -> RunSpec:
    """Return the spec of a run that fine-tunes ``model``. ``accelerated`` is true if members have GPUs."""
    on_cpu = CPU_SHORT_CONTEXT if model.context == CPU_SHORT_CONTEXT else CPU_TOKENS_PER_STEP
    tokens = TOKENS_PER_STEP if accelerated else on_cpu
    steps = TUNING_STEPS
    if not accelerated:
        steps = min(steps, max(TUNING_STEPS_MIN, CPU_WORK_BUDGET // (max(1, parameters) * tokens)))
    return RunSpec(
        name=name,
        init="shared",
        model=model,
        data=_DATA[source](held_out_bytes=TUNING_HELD_OUT_BYTES),
        optimizer=AdamWSpec(
            learning_rate=FULL_TUNING_RATE if model.lora is UNSET else ADAPTERS_RATE,
            warmup_steps=TUNING_WARMUP_STEPS,
            weight_decay=0.0,
            beta1=TUNING_BETA1,
            beta2=TUNING_BETA2,
            scale_with_weights=True,
        ),
        train=TrainSpec(steps=steps, batch=max(1, tokens // model.context), sampling="disjoint"),
        schedule=ADAPTIVE,
        exchange=EXCHANGE,
        merge=MERGE,
        outer=TUNING_OUTER,
    )
