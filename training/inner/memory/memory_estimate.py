"""Estimates the peak memory of a training step.

The estimates count tensors. They leave out the allocator's fragmentation and the libraries' workspaces, for which the
planner keeps a margin. ``python -m benchmarks.memory.estimates`` compares them with traces of real steps.
"""

import math

from gossamer.training.devices.capabilities import DeviceCapabilities
from gossamer.training.inner import muon
from gossamer.training.inner.loss import chunk_tokens
from gossamer.training.inner.memory.memory_plan import MemoryPlan
from gossamer.training.inner.memory.state_place import VISITING_VALUES
from gossamer.training.inner.workload import ParameterCount, Workload
from gossamer.training.models.formats.table import FORMATS, plain_dtype
from gossamer.training.models.forward.packed_attention import slots_for

MXFP4_BYTES = 0.5 + 1 / 32

TRAINED_BYTES = 16
"""Bytes per trainable parameter: fp32 weight, gradient and two optimizer states."""
STATE_BYTES = 8
"""The part of that for the two states."""

UPDATE_BYTES, VISITING_BYTES = 8, 18
"""Bytes per value of the weights that are updated at once, and further ones if their state visits the device."""

FORWARD_ONLY_BYTES = 8
"""The same without gradients: the adapters, and the subspace that they are computed from."""
PROBING_BYTES = 12
"""What such a member's node holds: the subspace, and adapters to evaluate, both there and in the shared buffer."""

SWARM_BYTES, SMALL_SWARM_BYTES, SMALL_SWARM_MAX = 12, 24, 1 << 30
"""Host bytes per trainable parameter for global weights and merges. Small models get more, up to 1 GiB in all."""

SHARED_BUFFER_BYTES = 4
"""Host bytes per trainable parameter for the buffer through which the node and the trainer exchange weights."""

LOGIT_BYTES, CAPPED_LOGIT_BYTES = 12, 16
"""Peak bytes per logit: its log-probability, two gradients and any soft-capped value, all in fp32."""

ROW_COPY_BYTES, ROW_GRADIENT_BYTES = 2, 8
"""Bytes per value in the head's trained rows: a 16-bit copy, and after the logits are freed also its gradients."""

SAVED_SCORE_BYTES, TEMPORARY_SCORE_BYTES = 6, 8
"""Bytes per head, query and key under eager attention."""

FP32_ATTENTION_BYTES = 16
"""Bytes per token and unit of width for queries, keys, values and outputs, on a GPU that only emulates bf16."""

TEMPORARY_BYTES = 10
"""Bytes per value of a layer's widest tensor, for the gradients and fp32 copies that exist at one time."""

FLASH_TILE, SHORT_DOCUMENT_TOKENS = 128, 16
"""The plan has room for documents of a single sentence."""

OUTSIDE_LAYERS_BYTES = 20
"""Bytes per token and unit of width for the embeddings, the final normalization and their gradients."""

STREAM_BUFFERS = 2
"""One streamed layer computes while the next one arrives."""

FUSING_EXPERTS_LAYERS = 1.5
"""The temporary memory for stacking experts that a checkpoint stores one by one, in layers."""


def memory_needed(machine: DeviceCapabilities, workload: Workload, plan: MemoryPlan) -> int:
    """Return the estimated peak memory on the device, in bytes."""
    weights = _resident_bytes(machine, workload, plan) + workload.trained * (
        FORWARD_ONLY_BYTES if plan.forward_only else TRAINED_BYTES
    )
    weights += 4 * (
        workload.extra_state + workload.record_gradients - sum(map(math.prod, workload.orthogonalized))
    )
    if not plan.forward_only:
        weights -= round(STATE_BYTES * workload.trained * (1 - workload.state_share))
    if plan.state_on_host:
        weights -= 4 * workload.movable_state
    step = _weight_copies(workload, plan) + _activation_bytes(machine, workload, plan)
    kept = 2 * workload.trained * has_half_adapters(workload, plan)
    update = update_bytes(workload, plan)
    evaluation = 0 if machine.device == "cpu" else _evaluation_bytes(machine, workload, plan)
    if plan.records:
        step += max(update, evaluation * plan.keeps_graphs)
    step = max(step, kept + update, evaluation)
    if not machine.shares_system_memory:
        return weights + step
    if plan.stream_from:  # The self-test holds a third layer. A GPU would refuse that, but a system swaps.
        step = max(step, _layer_sizes(workload, plan)[0]) + _staging_bytes(machine, workload, plan)
    return weights + step + host_memory_needed(workload, plan)


def update_bytes(workload: Workload, plan: MemoryPlan) -> int:
    """Return the temporary memory of the optimizer's update."""
    values = min(VISITING_VALUES, workload.trained) if workload.frozen else 0
    return max(
        muon.temporary_bytes(workload.orthogonalized),
        values * (UPDATE_BYTES + VISITING_BYTES * plan.state_on_host),
    )


def host_memory_needed(workload: Workload, plan: MemoryPlan) -> int:
    """Return the system memory for the swarm's state, frozen lookup tables, and what the plan keeps off the device."""
    swarm = PROBING_BYTES * workload.trained if plan.forward_only else swarm_bytes(workload.trained)
    return (
        swarm
        + _table_bytes(workload, plan)
        + (4 * workload.movable_state if plan.state_on_host else 0)
        + (streamed_bytes(workload, plan) if plan.stream_from == "ram" else 0)
    )


def has_bf16_stream(workload: Workload, plan: MemoryPlan) -> bool:
    return not workload.frozen and _has_all_fast_paths(workload, plan)


def _has_all_fast_paths(workload: Workload, plan: MemoryPlan) -> bool:
    return workload.is_like_llama and plan.fast_paths and plan.autocast == "bf16"


def has_half_adapters(workload: Workload, plan: MemoryPlan) -> bool:
    """Return whether the adapters have copies in 16 bits, which last until an evaluation."""
    return bool(workload.frozen and plan.autocast and plan.fast_paths and not plan.stream_from)


def swarm_bytes(trained: int) -> int:
    merges = max(SWARM_BYTES * trained, min(SMALL_SWARM_BYTES * trained, SMALL_SWARM_MAX))
    return merges + SHARED_BUFFER_BYTES * trained


def _table_bytes(workload: Workload, plan: MemoryPlan) -> int:
    return workload.tables * _stored_bytes(plan) if workload.frozen else 0


def streamed_bytes(workload: Workload, plan: MemoryPlan) -> int:
    """Return the size of the streamed layers. If layers differ in size, the largest ones are assumed."""
    sizes = sorted((_packed_bytes(layer, workload, plan) for layer in workload.layers), reverse=True)
    return sum(sizes[: len(sizes) - plan.resident_layers])


def _packed_bytes(count: ParameterCount, workload: Workload, plan: MemoryPlan) -> int:
    """Return the size of a streamed layer before it is dequantized. Quantized linear layers are no longer in FP8."""
    in_fp8 = max(0, count.in_fp8 - count.quantizable) if plan.is_quantized else count.in_fp8
    rest = ParameterCount(count.total - count.in_mxfp4 - in_fp8, count.quantizable)
    return _frozen_bytes(rest, workload, plan) + int(count.in_mxfp4 * MXFP4_BYTES) + in_fp8


def _staging_bytes(machine: DeviceCapabilities, workload: Workload, plan: MemoryPlan) -> int:
    """Return the host memory in which a streamed layer is prepared, beyond the buffers on the device."""
    layers = (machine.device != "cpu") + (FUSING_EXPERTS_LAYERS if workload.has_experts else 0)
    return int(layers * _layer_sizes(workload, plan)[0])


def _layer_sizes(workload: Workload, plan: MemoryPlan) -> list[int]:
    return sorted((_frozen_bytes(layer, workload, plan) for layer in workload.layers), reverse=True)


def _frozen_bytes(count: ParameterCount, workload: Workload, plan: MemoryPlan) -> int:
    if not plan.is_quantized:
        return count.total * _stored_bytes(plan)
    stored = workload.stored
    quantized = (
        stored if stored and stored.dtype == plan.base_dtype else FORMATS[plan.base_dtype]
    ).bytes_per_value
    return int(count.quantizable * quantized) + (count.total - count.quantizable) * _stored_bytes(plan)


def _stored_bytes(plan: MemoryPlan) -> int:
    """Return the size of an unquantized weight, which is also that of a value passed between layers."""
    return plain_dtype(plan.base_dtype, plan.device).itemsize


def _resident_bytes(machine: DeviceCapabilities, workload: Workload, plan: MemoryPlan) -> int:
    if not workload.frozen:
        return 0
    layers = _layer_sizes(workload, plan)
    if plan.stream_from:
        layers = layers[: plan.resident_layers] + layers[:1] * STREAM_BUFFERS
    unread = 0 if machine.device == "cpu" else _frozen_bytes(workload.towers, workload, plan)
    return _frozen_bytes(workload.other, workload, plan) - unread - _table_bytes(workload, plan) + sum(layers)


def _weight_copies(workload: Workload, plan: MemoryPlan) -> int:
    """Return the size of the weights that a step converts: under autocast, or from a quantized format."""
    copies = 2 * workload.trained if plan.autocast else 0
    if plan.stream_from:
        copies //= len(workload.layers)  # Each layer has its own autocast region.
        if (
            workload.has_experts and workload.layers[-1].in_fp8
        ):  # They are dequantized and stacked on the device.
            copies += int(FUSING_EXPERTS_LAYERS * _layer_sizes(workload, plan)[0])
    if kind := FORMATS.get(plan.base_dtype):
        compute_bytes = 2 if plan.autocast and plan.device != "cpu" else 4
        return copies + workload.largest_matrix * kind.temporary_bytes(compute_bytes)
    if plan.autocast and plan.base_dtype == "fp32" and workload.frozen:
        one_layer = max((layer.total for layer in workload.layers), default=0)
        at_once = workload.other.total + one_layer * (1 + plan.stored_layers)
        copies += 2 * (at_once if plan.checkpoint_activations else workload.frozen)
    return copies


def _activation_bytes(machine: DeviceCapabilities, workload: Workload, plan: MemoryPlan) -> int:
    tokens, layers = plan.rows * workload.context, len(workload.layers)
    saved, temporary = (tokens * size for size in _layer_bytes_per_token(machine, workload, plan))
    if machine.device == "cuda" and machine.fast_bf16 and workload.pretrained and plan.fast_paths:
        temporary = max(temporary, _flash_attention_bytes(workload, tokens))
    loss = tokens * workload.width * OUTSIDE_LAYERS_BYTES + _loss_bytes(workload, tokens)
    if plan.forward_only and not plan.stream_from:
        return max(temporary, loss)
    if not plan.checkpoint_activations:
        return layers * saved + max(temporary, loss)
    pass_tokens = (plan.pass_rows or workload.step_rows) * workload.context if plan.stream_from else tokens
    # Each token keeps every layer's input, the last layer's output and its gradient, and its row of the mask.
    inputs = plan.checkpointed_layers(layers) + 2
    stream_bytes = 2 if has_bf16_stream(workload, plan) else _stored_bytes(plan)
    kept = pass_tokens * (inputs * workload.width * stream_bytes + workload.context)
    # The stored activations are freed before the first layer is recomputed.
    return kept + max(saved + temporary, plan.stored_layers * saved + max(temporary, loss))


def _flash_attention_bytes(workload: Workload, tokens: int) -> int:
    """Its backward pass sums the queries' gradients in fp32, with a whole tile for each document, even an empty one."""
    return 4 * workload.width * (tokens + FLASH_TILE * slots_for(tokens // SHORT_DOCUMENT_TOKENS))


def _evaluation_bytes(machine: DeviceCapabilities, workload: Workload, plan: MemoryPlan) -> int:
    """Evaluating a merge copies its weights to the device, and processes at least one sequence."""
    weights = 4 * workload.trained
    _, temporary = _layer_bytes_per_token(machine, workload, plan)
    chunks = math.ceil(workload.context / chunk_tokens(workload.vocabulary))
    logits = _logit_bytes(workload, math.ceil(workload.context / chunks), is_trained=False)
    loss = workload.context * workload.width * OUTSIDE_LAYERS_BYTES + logits
    return weights + max(workload.context * temporary, loss)


def _layer_bytes_per_token(
    machine: DeviceCapabilities, workload: Workload, plan: MemoryPlan
) -> tuple[int, int]:
    """Return the bytes that a layer saves for its backward pass, and those that it needs only temporarily."""
    casts_inputs = (_stored_bytes(plan) == 4) == bool(plan.autocast)
    is_fused = has_bf16_stream(workload, plan) or (plan.fast_paths and workload.frozen and not casts_inputs)
    values = (is_fused and workload.fused_activations) or workload.activations
    input_bytes = 2 if plan.autocast else 4  # Adapters are fp32 even if the base model is not.
    output_bytes = 2 if plan.autocast else _stored_bytes(plan)
    norm_bytes = 4 if workload.frozen else 8
    saved = input_bytes * values.inputs + output_bytes * values.outputs + norm_bytes * values.fp32
    if (
        workload.frozen
        and machine.device == "cuda"
        and _has_all_fast_paths(workload, plan)
        and not plan.stream_from
    ):
        # FlashAttention and FlexAttention repeat no keys or values, and their output is the next layer's input.
        saved += output_bytes * (workload.reduced - 2 * workload.width)
    elif workload.pretrained:
        saved += output_bytes * workload.context  # The mask that separates documents.
    temporary = TEMPORARY_BYTES * values.widest
    if machine.device == "cuda" and not (machine.fast_bf16 or plan.autocast) and output_bytes == 2:
        saved += FP32_ATTENTION_BYTES * workload.width
    # Apple GPUs have no fused backward pass.
    if workload.has_eager_attention or machine.device == "mps" or not machine.fuses_attention:
        scores = workload.heads * workload.context
        return saved + SAVED_SCORE_BYTES * scores, temporary + TEMPORARY_SCORE_BYTES * scores
    return saved, temporary


def _loss_bytes(workload: Workload, tokens: int) -> int:
    logits = _logit_bytes(workload, tokens, is_trained=not workload.frozen)
    if workload.frozen:
        values = workload.trained_head_values
        return max(logits + ROW_COPY_BYTES * values, ROW_GRADIENT_BYTES * values)
    # The gradients of a trained head and of the embeddings are written in full before they are accumulated.
    return max(logits, 8 * workload.vocabulary * workload.width)


def _logit_bytes(workload: Workload, tokens: int, *, is_trained: bool) -> int:
    chunk = min(tokens, chunk_tokens(workload.vocabulary, is_trained=is_trained))
    return chunk * workload.vocabulary * (CAPPED_LOGIT_BYTES if workload.caps_logits else LOGIT_BYTES)
