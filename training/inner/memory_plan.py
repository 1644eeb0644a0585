"""Decides whether and how a model fits in a device's memory.

A plan sets the dtype of a frozen base model, autocast, activation checkpointing and the micro-batch
size. None of these changes the result, apart from rounding. Planning needs only the model's dimensions, so a
model that is too large is rejected before it is downloaded.

The estimates are slightly conservative and come from measurements of GPT-2, Llama and the built-in GPT.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Literal, TypeAlias

from gossamer.common.errors import GossamerError
from gossamer.training.devices.capabilities import DeviceCapabilities
from gossamer.training.inner.precision import HalfDtype
from gossamer.training.models import huggingface
from gossamer.training.models.tuned_model import BaseDtype
from gossamer.training.spec.models import CustomSpec, GptSpec, MlpSpec
from gossamer.training.spec.run_spec import RunSpec

BasePrecision: TypeAlias = Literal["auto", "fp32", "bf16", "4bit"]
CheckpointActivations: TypeAlias = Literal["auto", "on", "off"]
StreamSource: TypeAlias = Literal["ram", "disk"]

MEMORY_SHARE = 0.9
"""Fraction of the free memory that a plan may use."""

MICRO_BATCH_TOKENS = 512
"""Target tokens per micro-batch. More do not speed up a CPU; with fewer, activation checkpointing pays off."""

DTYPE_BYTES: dict[BaseDtype, float] = {"fp32": 4.0, "bf16": 2.0, "fp16": 2.0, "nf4": 0.6}

TRAINED_BYTES = 16
"""Bytes per trainable parameter: fp32 weight, gradient and two optimizer states."""

AUTOCAST_COPY_BYTES = 2
"""Extra bytes per trainable parameter under autocast."""

SWARM_BYTES = 24
"""Host bytes per trainable parameter: global weights, outer momentum, error-feedback residual and merge buffers."""

ACTIVATION_BYTES = {False: 112, True: 80}
"""Bytes saved for backward per layer, token and unit of width, keyed by whether autocast is on."""

LAYER_INPUT_BYTES = 4
"""Replaces ``ACTIVATION_BYTES`` under activation checkpointing."""

LOGIT_BYTES = {False: 20, True: 24}
"""Peak bytes per token and vocabulary entry (logits, log-probabilities, gradients), keyed by autocast."""

CONTEXT_MIN = 64
"""The shortest context that an error message suggests."""

ADAPTERS_SHARE = 100
"""Typical ratio of base-model parameters to adapter parameters."""

OVERFLOW_IN_FP16 = ("gemma", "recurrent_gemma", "gpt_oss")
"""Prefixes of model types whose activations can exceed the range of fp16. The trainer detects any others."""

_FOUR_BITS = "set base_precision = 4bit in config.toml (pip install bitsandbytes)"
_BF16 = "set base_precision = bf16 in config.toml"


class FitError(GossamerError):
    """The model cannot be trained on this machine with the given settings."""


@dataclass(frozen=True, slots=True)
class Workload:
    parameters: int
    trained: int
    """Trainable parameters: all of them, or only the adapters'."""
    layers: int
    width: int
    vocabulary: int
    context: int
    batch: int
    """Sequences per batch."""
    pretrained: bool = False
    """True for a Hugging Face model, which could use adapters."""
    overflows_in_fp16: bool = False
    unquantized: int = 0
    """Parameters that stay in 16 bits in a 4-bit model, such as fused experts. The embeddings and the output head
    are not counted here, because ``DTYPE_BYTES`` and ``LOGIT_BYTES`` leave room for them.
    """

    @property
    def frozen(self) -> int:
        return self.parameters if self.trained < self.parameters else 0


@dataclass(frozen=True, slots=True)
class MemoryPlan:
    base_dtype: BaseDtype
    autocast: HalfDtype | None
    rows: int
    """Sequences per micro-batch."""
    checkpoint_activations: bool = False
    compile: bool = False
    has_frozen_base: bool = False
    stream_from: StreamSource | None = None
    """Where the frozen decoder layers are kept if they are streamed through the device. None keeps all on it."""
    resident_layers: int = 0
    """With streaming, the number of decoder layers that stay on the device."""
    pass_rows: int = 0
    """With streaming, the sequences that share one pass over the weights, in micro-batches of ``rows``. A pass may
    span the accumulated batches of a step. 0 means all sequences of the step.
    """
    summary: str = ""


def workload_of(spec: RunSpec, config: str | None = None) -> Workload | None:
    """Return the workload, or None for an MLP, which always fits. Raises PretrainedError for a bad ``config``."""
    model = spec.model
    assert not isinstance(model, CustomSpec)
    if isinstance(model, MlpSpec):
        return None
    if isinstance(model, GptSpec):
        return Workload(
            parameters=model.parameters,
            trained=model.parameters,
            layers=model.layers,
            width=model.width,
            vocabulary=model.vocab,
            context=model.context,
            batch=spec.train.batch,
        )
    assert config is not None, "a Hugging Face model needs its config"
    info = huggingface.inspect_config(config, model.context)
    return Workload(
        parameters=info.parameters,
        trained=info.trained(model.lora, freeze_towers=model.freeze_towers),
        layers=info.layers,
        width=info.width,
        vocabulary=info.vocabulary,
        context=model.context,
        batch=spec.train.batch,
        pretrained=True,
        unquantized=max(0, info.parameters - info.quantizable - 2 * info.vocabulary * info.width),
        overflows_in_fp16=str(json.loads(config).get("model_type")).startswith(OVERFLOW_IN_FP16),
    )


def plan_memory(
    machine: DeviceCapabilities,
    workload: Workload,
    *,
    allow_half: bool = True,
    compile: bool = False,
    base_precision: BasePrecision = "auto",
    checkpoint_activations: CheckpointActivations = "auto",
) -> MemoryPlan:
    """Fit ``workload`` into memory, or raise FitError. Only ``allow_half`` comes from the run spec."""
    if base_precision == "4bit" and machine.device != "cuda":
        raise FitError(
            f"4-bit quantization is not available on the device {machine.device}",
            why="it uses bitsandbytes, which is supported only on NVIDIA GPUs",
            fix="set base_precision = auto in config.toml",
        )
    draft = _draft(machine, workload, allow_half=allow_half, base_precision=base_precision)
    chosen = _divide_batch(machine, workload, draft, checkpoint_activations)
    may_shrink = base_precision == "auto" and allow_half and _can_store_bf16(machine)
    if chosen.rows == 0 and may_shrink and workload.frozen and draft.base_dtype == "fp32":
        chosen = _divide_batch(machine, workload, replace(draft, base_dtype="bf16"), checkpoint_activations)
    if chosen.rows == 0:
        saving = replace(chosen, checkpoint_activations=checkpoint_activations != "off")
        raise _too_large(machine, workload, saving)
    chosen = replace(chosen, compile=compile)
    return replace(chosen, summary=_summary(machine, workload, chosen))


def _divide_batch(
    machine: DeviceCapabilities, workload: Workload, draft: MemoryPlan, checkpointing: CheckpointActivations
) -> MemoryPlan:
    """Choose the micro-batch size and whether to checkpoint activations. The plan has 0 rows if nothing fits."""
    options = {"auto": (False, True), "on": (True,), "off": (False,)}[checkpointing]
    plans = [replace(draft, checkpoint_activations=option) for option in options]
    enough = min(workload.batch, -(-MICRO_BATCH_TOKENS // workload.context))
    # On a CPU, leave memory for the user's other programs. Built-in models are small, so keep their batches whole.
    rows_max = enough if machine.device == "cpu" and workload.pretrained else workload.batch
    plans = [replace(plan, rows=min(rows_max, _rows_that_fit(machine, workload, plan))) for plan in plans]
    return next((plan for plan in plans if plan.rows >= enough), max(plans, key=lambda plan: plan.rows))


def _draft(
    machine: DeviceCapabilities, workload: Workload, *, allow_half: bool, base_precision: BasePrecision
) -> MemoryPlan:
    """Choose the dtypes that are fastest on ``machine``, unless ``base_precision`` names one."""
    half = _fast_half_dtype(machine, workload) if allow_half else None
    dtype: BaseDtype = "fp32"
    if workload.frozen:
        chosen: dict[BasePrecision, BaseDtype] = {"fp32": "fp32", "bf16": "bf16", "4bit": "nf4"}
        dtype = chosen.get(base_precision) or half or "fp32"
    if (dtype, half) == ("bf16", "fp16") or (dtype, machine.device) == ("fp32", "cpu"):
        half = None
    return MemoryPlan(
        base_dtype=dtype, autocast=half, rows=workload.batch, has_frozen_base=bool(workload.frozen)
    )


def _fast_half_dtype(machine: DeviceCapabilities, workload: Workload) -> HalfDtype | None:
    if machine.fast_bf16:
        return "bf16"
    return "fp16" if machine.fast_fp16 and not workload.overflows_in_fp16 else None


def _can_store_bf16(machine: DeviceCapabilities) -> bool:
    """Any GPU can compute in bf16, if only by emulation. A CPU that lacks bf16 instructions is 90 times slower."""
    return machine.fast_bf16 or machine.device != "cpu"


def memory_needed(machine: DeviceCapabilities, workload: Workload, plan: MemoryPlan) -> int:
    """Return the estimated peak device memory in bytes: persistent state plus one micro-batch."""
    return _persistent_bytes(machine, workload, plan) + plan.rows * _row_bytes(workload, plan)


def _persistent_bytes(machine: DeviceCapabilities, workload: Workload, plan: MemoryPlan) -> int:
    trained = TRAINED_BYTES + (AUTOCAST_COPY_BYTES if plan.autocast else 0)
    if machine.shares_system_memory:
        trained += SWARM_BYTES
    frozen = workload.frozen * DTYPE_BYTES[plan.base_dtype]
    if plan.base_dtype == "nf4":
        frozen += workload.unquantized * (DTYPE_BYTES["bf16"] - DTYPE_BYTES["nf4"])
    return int(frozen) + workload.trained * trained


def _row_bytes(workload: Workload, plan: MemoryPlan) -> int:
    one_layer = workload.width * ACTIVATION_BYTES[bool(plan.autocast)]
    layers = one_layer * workload.layers
    if plan.checkpoint_activations:
        layers = one_layer + workload.width * LAYER_INPUT_BYTES * workload.layers
    return workload.context * (layers + workload.vocabulary * LOGIT_BYTES[bool(plan.autocast)])


def _rows_that_fit(machine: DeviceCapabilities, workload: Workload, plan: MemoryPlan) -> int:
    left = int(machine.memory * MEMORY_SHARE) - _persistent_bytes(machine, workload, plan)
    return max(0, min(workload.batch, left // _row_bytes(workload, plan)))


def _summary(machine: DeviceCapabilities, workload: Workload, plan: MemoryPlan) -> str:
    parts = [f"{_count(workload.parameters)} parameters on {machine.device}"]
    if workload.frozen:
        parts.append(f"{_count(workload.trained)} trained in adapters, the rest frozen in {plan.base_dtype}")
    if plan.autocast:
        parts.append(f"computed in {plan.autocast}")
    if plan.rows < workload.batch:
        parts.append(f"micro-batches of {plan.rows} out of {workload.batch} sequences")
    if plan.checkpoint_activations:
        parts.append("activation checkpointing")
    if plan.compile:
        parts.append("compiled")
    needed = _gib(memory_needed(machine, workload, plan))
    return f"{', '.join(parts)}: about {needed} of {_gib(machine.memory)} {'allowed' if machine.is_limited else 'free'}"


def _too_large(machine: DeviceCapabilities, workload: Workload, plan: MemoryPlan) -> FitError:
    needed = memory_needed(machine, workload, replace(plan, rows=1))
    why = f"{_gib(machine.memory)} is free on the device {machine.device}"
    if machine.is_limited:
        why = f"memory_bytes_max limits this node to {_gib(machine.memory)} of the device {machine.device}"
    return FitError(
        f"this model does not fit: training it needs about {_gib(needed)} of memory",
        why=why,
        fix=next(_remedies(machine, workload, plan), "choose a smaller model, or a machine with more memory"),
    )


def _remedies(machine: DeviceCapabilities, workload: Workload, plan: MemoryPlan) -> Iterator[str]:
    """Yield the changes that would make the model fit, least disruptive first."""

    def fits(changed: Workload, base_dtype: BaseDtype = plan.base_dtype) -> bool:
        saving = replace(plan, base_dtype=base_dtype, checkpoint_activations=True)
        return _rows_that_fit(machine, changed, saving) > 0

    if fits(workload):
        yield "set checkpoint_activations = auto in config.toml"
    if workload.frozen and _can_store_bf16(machine) and fits(workload, "bf16"):
        yield _BF16
    if workload.frozen and machine.device == "cuda" and fits(workload, "nf4"):
        yield _FOUR_BITS
    adapted = replace(workload, trained=workload.parameters // ADAPTERS_SHARE)
    if workload.pretrained and not workload.frozen:
        dtype: BaseDtype = "bf16" if _can_store_bf16(machine) else "fp32"
        if fits(adapted, dtype):
            yield "train adapters (LoRA) instead of the whole model: add the section [model.lora] to the run spec"
        elif machine.device == "cuda" and fits(adapted, "nf4"):
            yield f"train adapters (LoRA): add the section [model.lora] to the run spec, and {_FOUR_BITS}"
    context = workload.context // 2
    while context >= CONTEXT_MIN:
        if fits(replace(workload, context=context)):
            yield f"start a run with a shorter context: model.context = {context} in the run spec"
        context //= 2


def out_of_memory_remedy(device: str, plan: MemoryPlan | None) -> str:
    """Return what to change if training runs out of memory although ``plan`` was expected to fit."""
    if plan is not None and not plan.checkpoint_activations:
        change = "set checkpoint_activations = on in config.toml"
    else:
        change = smaller_weights_remedy(device, plan)
    return f"{change}; then resume from the last checkpoint: gossamer run"


def smaller_weights_remedy(device: str, plan: MemoryPlan | None) -> str:
    """Return how to make the model's weights take less memory than they do under ``plan``."""
    if plan is not None and plan.has_frozen_base:
        if plan.base_dtype == "fp32" and device != "cpu":
            return _BF16
        if plan.base_dtype != "nf4" and device == "cuda":
            return _FOUR_BITS
    return "use a machine with more memory"


def _count(number: int) -> str:
    for unit, name in ((10**9, "billion"), (10**6, "million")):
        if number >= unit:
            return f"{number / unit:.3g} {name}"
    return f"{number:,}"


def _gib(size: int) -> str:
    return f"{size / (1 << 30):.1f} GiB"
