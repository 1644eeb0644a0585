"""Predicts the time of a training step. The planner, the doctor and the manual's tables all use this estimate."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from gossamer.training.devices.speed import Rates
from gossamer.training.inner import muon
from gossamer.training.inner.loss import chunk_tokens
from gossamer.training.inner.memory.memory_estimate import has_bf16_stream, has_half_adapters, streamed_bytes
from gossamer.training.inner.memory.memory_plan import FitError, MemoryPlan
from gossamer.training.inner.workload import Workload
from gossamer.training.models.formats.table import speed_of

PRODUCT_SHARE = 0.6
"""The share of a large matrix product's speed that a training step is assumed to reach, unless it is itemized."""

ATTENDED_SHARE = 0.35
"""The share of a row's attention scores that are computed. The others are of later tokens or other documents."""
ATTENTION_OPERATIONS = 32
"""Per score and unit of width: seven products, at less than half of a large product's speed."""
ACTIVATION_BYTES, FP32_STREAM_ACTIVATION_BYTES, LOGIT_BYTES = 12.5, 24, 60
"""An eager step's memory traffic per saved value and per logit, fitted to traces of its operators."""
CAST_BYTES, UPDATE_BYTES = 26, 120
"""The same per weight: for casting it and summing its gradient in each pass, and for the optimizer."""
SUM_BYTES = 12
"""The same for summing the gradient alone, where the weight is cast once for all passes."""
COMPILED_TRAFFIC_SHARE = 1 / 3
"""The share of the activations' and logits' traffic that is assumed to remain in fused kernels."""

ADAPTER_SHARE = 0.5
"""The share of a large product's speed that the thin ones of adapters reach."""
FROZEN_ACTIVATION_BYTES, COMPILED_FROZEN_ACTIVATION_BYTES = 25, 9
"""The memory traffic per saved value under adapters, apart from that of the products."""

LAYER_OPERATORS, RECURRENT_LAYER_OPERATORS = 100, 200
"""The operators in one pass through a typical layer. With few tokens, launching them takes longer than computing."""
QUANTIZED_LAYER_OPERATORS = 440
"""As many plain operators take as long as the launches of a quantized layer. It is fitted to 4 bits on an H200."""
COMPILED_OPERATORS_SHARE = 0.5

WAIT_S_MAX, SPEED_SHARE_MIN = 300.0, 0.1
"""A disk is too slow if each step would wait this long for it, and run at less than this share of its speed."""

SPEED_SHARE_GOOD = 0.8


@dataclass(frozen=True, slots=True)
class StepCost:
    tokens: int
    compute_s: float
    wait_s: float = 0.0
    """The time in which the device waits for streamed layers."""

    parts: Mapping[str, float] = field(default_factory=dict)
    """The device's seconds by kind of work. It is idle for the rest of ``compute_s``, waiting for the host."""

    @property
    def total_s(self) -> float:
        return self.compute_s + self.wait_s

    @property
    def speed_share(self) -> float:
        """The speed relative to a resident model with activation checkpointing."""
        return self.compute_s / self.total_s

    @property
    def is_hopeless(self) -> bool:
        return self.wait_s > WAIT_S_MAX and self.speed_share < SPEED_SHARE_MIN


@dataclass(frozen=True, slots=True)
class _Work:
    """The seconds per token for one kind of work."""

    forward: float
    backward: float
    is_in_layers: bool = True


def step_cost(
    workload: Workload,
    plan: MemoryPlan,
    rates: Rates,
    *,
    read_bytes_per_s: float = math.inf,
    is_compiled: bool = False,
) -> StepCost:
    """``read_bytes_per_s`` is the speed of the disk, if layers are streamed from there."""
    tokens, layers = workload.step_rows * workload.context, len(workload.layers) or 1
    repeated = plan.checkpointed_layers(layers) / layers
    work = _work_per_token(workload, plan, rates, is_compiled=is_compiled)
    forward = {kind: tokens * each.forward for kind, each in work.items()}
    backward = {
        kind: tokens * (each.backward + each.forward * repeated * each.is_in_layers)
        for kind, each in work.items()
    }
    operators = RECURRENT_LAYER_OPERATORS if workload.has_recurrence else LAYER_OPERATORS
    if plan.is_quantized and plan.device == "cuda":
        operators += QUANTIZED_LAYER_OPERATORS - LAYER_OPERATORS
    launch_s = rates.operator_s * operators * layers * workload.accumulate * -(-workload.batch // plan.rows)
    launch_s *= 0 if plan.records else COMPILED_OPERATORS_SHARE if is_compiled else 1
    forward_s = max(sum(forward.values()), launch_s)
    backward_s = max(sum(backward.values()), launch_s * (1 + repeated))
    update_s = _update_s(workload, plan, rates)
    transfer_s = _transfer_s(workload, plan, rates.upload_bytes_per_s, read_bytes_per_s)
    return StepCost(
        tokens,
        forward_s + backward_s + update_s,
        max(0, transfer_s - forward_s) + max(0, transfer_s - backward_s),
        {kind: forward[kind] + backward[kind] for kind in work} | {"update": update_s},
    )


def is_itemized(plan: MemoryPlan) -> bool:
    """In 16 bits, products are so fast that a step's time depends on much else."""
    return bool(plan.autocast)


def _work_per_token(
    workload: Workload, plan: MemoryPlan, rates: Rates, *, is_compiled: bool
) -> dict[str, _Work]:
    operation_s, gradients = 1 / rates.operations_per_s, 1 if workload.frozen else 2
    if not (rates.memory_bytes_per_s and is_itemized(plan)):
        forward_s = 2 * workload.active * operation_s / PRODUCT_SHARE
        return {"products": _Work(forward_s, gradients * forward_s)}
    byte_s, head = 1 / rates.memory_bytes_per_s, workload.vocabulary * workload.width
    quantized = min(workload.active - head, sum(layer.quantizable for layer in workload.layers))
    weights = workload.active - head - quantized + quantized / speed_of(plan.base_dtype, rates)
    scores = ATTENDED_SHARE * workload.context * len(workload.layers) * workload.width
    attention_s = ATTENTION_OPERATIONS * scores * operation_s
    traffic_s = _activation_bytes(workload, plan, is_compiled=is_compiled) * byte_s
    head_s = 2 * (head + workload.trained_head_values) * operation_s
    logits_s = LOGIT_BYTES * workload.vocabulary * (COMPILED_TRAFFIC_SHARE if is_compiled else 1) * byte_s
    work = {
        "products": _Work(2 * weights * operation_s, 2 * gradients * weights * operation_s),
        "attention": _Work(attention_s * 2 / 7, attention_s * 5 / 7),
        "activations": _Work(traffic_s / 3, traffic_s * 2 / 3),
        "head and loss": _Work(
            head_s + logits_s / 3, gradients * head_s + logits_s * 2 / 3, is_in_layers=False
        ),
        "casts": _Work(0, _cast_bytes(workload, plan) * byte_s),
    }
    if workload.frozen:
        adapters = max(0, workload.trained - 2 * workload.trained_head_values)
        adapter_s = 2 * adapters * operation_s / ADAPTER_SHARE
        work["adapters"] = _Work(adapter_s, 2 * adapter_s)
    return work


def _activation_bytes(workload: Workload, plan: MemoryPlan, *, is_compiled: bool) -> float:
    saved = workload.fused_activations or workload.activations
    values = len(workload.layers) * (saved.inputs + saved.outputs + saved.fp32)
    if workload.frozen:
        return values * (COMPILED_FROZEN_ACTIVATION_BYTES if is_compiled else FROZEN_ACTIVATION_BYTES)
    value_bytes = ACTIVATION_BYTES if has_bf16_stream(workload, plan) else FP32_STREAM_ACTIVATION_BYTES
    return values * value_bytes * (COMPILED_TRAFFIC_SHARE if is_compiled else 1)


def _cast_bytes(workload: Workload, plan: MemoryPlan) -> float:
    """A micro-batch casts each trained weight and sums its gradient. Each chunk of logits does so for the head."""
    tokens = plan.rows * workload.context
    chunks = math.ceil(tokens / chunk_tokens(workload.vocabulary, is_trained=not workload.frozen))
    head = workload.trained_head_values if workload.frozen else workload.vocabulary * workload.width
    rest = workload.trained - head if workload.frozen else sum(layer.total for layer in workload.layers)
    return (SUM_BYTES if has_half_adapters(workload, plan) else CAST_BYTES) * (rest + chunks * head) / tokens


def _update_s(workload: Workload, plan: MemoryPlan, rates: Rates) -> float:
    seconds = (
        muon.operations(workload.orthogonalized, in_bf16=plan.autocast == "bf16") / rates.operations_per_s
    )
    if rates.memory_bytes_per_s and is_itemized(plan):
        seconds += UPDATE_BYTES * workload.trained / rates.memory_bytes_per_s
    # The state arrives, is updated and leaves on three streams at once.
    return max(seconds, 4 * workload.movable_state / rates.upload_bytes_per_s if plan.state_on_host else 0)


def _transfer_s(
    workload: Workload, plan: MemoryPlan, upload_bytes_per_s: float, read_bytes_per_s: float
) -> float:
    """Return the time in which the streamed layers arrive for all forward passes of a step."""
    if not plan.stream_from:
        return 0.0
    passes = -(-workload.step_rows // (plan.pass_rows or workload.step_rows))
    if plan.stream_from == "ram":
        return passes * streamed_bytes(workload, plan) / upload_bytes_per_s
    # A checkpoint is read in its own format, which is taken to have 16 bits unless it is quantized.
    stored = replace(plan, base_dtype=workload.stored.dtype if workload.stored else "bf16")
    return passes * streamed_bytes(workload, stored) / read_bytes_per_s


def describe_cost(cost: StepCost, workload: Workload, plan: MemoryPlan, bytes_per_s: float) -> str:
    text = (
        f"at {_rate(bytes_per_s)}, expect about {_rounded(cost.tokens / cost.total_s)} tokens/s,"
        f" {cost.speed_share:.0%} of the speed without streaming"
    )
    if cost.speed_share < SPEED_SHARE_GOOD and plan.pass_rows == workload.step_rows:
        return f"{text} (a larger train.accumulate would raise it)"
    return text


def disk_too_slow(cost: StepCost, bytes_per_s: float, folder: object) -> FitError:
    return FitError(
        f"the disk is too slow to stream this model: each step would take about {cost.total_s / 60:,.0f} minutes"
        f" instead of {_rounded(cost.compute_s)} s",
        why=f"the model does not fit in memory, so each pass reads its layers twice from {folder},"
        f" at {_rate(bytes_per_s)}",
        fix=[
            "put the model on an NVMe disk and pass --base DIRECTORY",
            "or choose a checkpoint in 4 bits",
            "or accept the cost: set base_streaming = disk in config.toml",
        ],
    )


def _rate(bytes_per_s: float) -> str:
    return f"{_rounded(bytes_per_s / 1e6)} MB/s"


def _rounded(number: float) -> str:
    return f"{float(f'{number:.2g}'):,.10g}"
