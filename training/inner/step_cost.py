"""Predicts the time of a training step, and how much of it streaming adds."""

import math
from dataclasses import dataclass

from gossamer.training.inner import muon
from gossamer.training.inner.loss import chunk_tokens
from gossamer.training.inner.memory.memory_estimate import has_bf16_stream, streamed_bytes
from gossamer.training.inner.memory.memory_plan import FitError, MemoryPlan
from gossamer.training.inner.workload import Workload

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
COMPILED_TRAFFIC_SHARE = 1 / 3
"""The share of the activations' and logits' traffic that is assumed to remain in fused kernels."""

LAYER_OPERATORS, RECURRENT_LAYER_OPERATORS = 100, 200
"""The operators in one pass through a typical layer. With few tokens, launching them takes longer than computing."""

WAIT_S_MAX, SPEED_SHARE_MIN = 300.0, 0.1
"""A disk is too slow if each step would wait this long for it, and run at less than this share of its speed."""

SPEED_SHARE_GOOD = 0.8


@dataclass(frozen=True, slots=True)
class StepCost:
    tokens: int
    compute_s: float
    wait_s: float = 0.0
    """The time in which the device waits for streamed layers."""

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


def step_cost(
    workload: Workload,
    plan: MemoryPlan,
    operations_per_s: float,
    bytes_per_s: float,
    operator_s: float = 0.0,
    *,
    memory_bytes_per_s: float | None = None,
    is_compiled: bool = False,
) -> StepCost:
    """``operations_per_s`` is the speed of a matrix product, and ``bytes_per_s`` that at which layers arrive.

    With the bandwidth of the device's memory, a step that ``is_itemized`` is estimated from its traffic too.
    """
    tokens = workload.step_rows * workload.context
    forward_s = 2 * workload.active * tokens / (PRODUCT_SHARE * operations_per_s)
    update_s = muon.operations(workload.orthogonalized, in_bf16=plan.autocast == "bf16") / operations_per_s
    if memory_bytes_per_s and is_itemized(workload, plan):
        token_s = _operations_per_token(workload) / operations_per_s
        token_s += _bytes_per_token(workload, plan, is_compiled=is_compiled) / memory_bytes_per_s
        forward_s = tokens * token_s / 3  # The backward pass takes twice as long.
        update_s += UPDATE_BYTES * workload.trained / memory_bytes_per_s
    layers = len(workload.layers) or 1
    backward_s = forward_s * (1 + (not workload.frozen) + plan.checkpointed_layers(layers) / layers)
    operators = RECURRENT_LAYER_OPERATORS if workload.has_recurrence else LAYER_OPERATORS
    launch_s = operator_s * operators * workload.accumulate * -(-workload.batch // plan.rows)
    forward_s = max(forward_s, launch_s * layers)
    backward_s = max(backward_s, launch_s * (layers + plan.checkpointed_layers(layers)))
    compute_s = forward_s + backward_s + update_s
    if not plan.stream_from:
        return StepCost(tokens, compute_s)
    passes = -(-workload.step_rows // (plan.pass_rows or workload.step_rows))
    # A checkpoint is read in its own format, which is taken to have 16 bits unless it is quantized.
    stored = MemoryPlan(
        "nf4" if workload.is_four_bit else "bf16", None, 1, resident_layers=plan.resident_layers
    )
    transfer_s = (
        passes * streamed_bytes(workload, stored if plan.stream_from == "disk" else plan) / bytes_per_s
    )
    return StepCost(tokens, compute_s, max(0, transfer_s - forward_s) + max(0, transfer_s - backward_s))


def is_itemized(workload: Workload, plan: MemoryPlan) -> bool:
    """Models that a GPU trains whole are narrow, so their time depends on much more than their products."""
    return bool(plan.autocast) and not workload.frozen


def _operations_per_token(workload: Workload) -> float:
    scores = ATTENDED_SHARE * workload.context * len(workload.layers)
    return 6 * workload.active + ATTENTION_OPERATIONS * scores * workload.width


def _bytes_per_token(workload: Workload, plan: MemoryPlan, *, is_compiled: bool) -> float:
    saved = workload.fused_activations or workload.activations
    values = len(workload.layers) * (saved.inputs + saved.outputs + saved.fp32)
    value_bytes = ACTIVATION_BYTES if has_bf16_stream(workload, plan) else FP32_STREAM_ACTIVATION_BYTES
    fusible = value_bytes * values + LOGIT_BYTES * workload.vocabulary
    tokens = plan.rows * workload.context
    chunks = math.ceil(tokens / chunk_tokens(workload.vocabulary, is_trained=True))
    cast = sum(layer.total for layer in workload.layers) + chunks * workload.vocabulary * workload.width
    return fusible * (COMPILED_TRAFFIC_SHARE if is_compiled else 1) + CAST_BYTES * cast / tokens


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
