"""Decides whether and how a model fits in a device's memory.

A plan sets the dtype of a frozen base model, bf16 autocast, activation checkpointing and the micro-batch
size. None of these changes the result, apart from rounding. Planning needs only the model's dimensions, so a
model that is too large is rejected before it is downloaded.

The estimates are slightly conservative and come from measurements of GPT-2, Llama and the built-in GPT.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Literal, TypeAlias

import torch

from gossamer.common.errors import GossamerError
from gossamer.training.devices.capabilities import DeviceCapabilities
from gossamer.training.models import huggingface, lora
from gossamer.training.models.tuned_model import BaseDtype
from gossamer.training.spec.models import GptSpec, HuggingFaceSpec, LoraSpec, MlpSpec
from gossamer.training.spec.run_spec import RunSpec

BasePrecision: TypeAlias = Literal["auto", "fp32", "bf16", "4bit"]
CheckpointActivations: TypeAlias = Literal["auto", "on", "off"]

MEMORY_SHARE = 0.9
"""Fraction of the free memory that a plan may use."""

MICRO_BATCH_TOKENS = 512
"""Target tokens per micro-batch. More do not speed up a CPU. Fewer slow steps down enough that activation
checkpointing pays off.
"""

DTYPE_BYTES: dict[BaseDtype, float] = {"fp32": 4.0, "bf16": 2.0, "nf4": 0.6}
"""Bytes per frozen parameter."""

TRAINED_BYTES = 16
"""Bytes per trainable parameter: fp32 weight, gradient and two optimizer states."""

AUTOCAST_COPY_BYTES = 2
"""Extra bytes per trainable parameter under bf16 autocast."""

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

    @property
    def frozen(self) -> int:
        """The number of frozen base-model parameters; 0 without adapters."""
        return self.parameters if self.trained < self.parameters else 0


@dataclass(frozen=True, slots=True)
class MemoryPlan:
    base_dtype: BaseDtype
    """The dtype of a frozen base model."""
    autocast: bool
    """True if matrix multiplications run in bf16."""
    checkpoint_activations: bool
    compile: bool
    rows: int
    """Sequences per micro-batch."""
    summary: str


def workload_of(spec: RunSpec, config: str | None = None) -> Workload | None:
    """Return the run's workload, or None for an MLP, which always fits.

    ``config`` is the text of a Hugging Face model's config. Raises PretrainedError if it is unusable.
    """
    model = spec.model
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
        trained=_count_trained(config, model, info.parameters),
        layers=info.layers,
        width=info.width,
        vocabulary=info.vocabulary,
        context=model.context,
        batch=spec.train.batch,
        pretrained=True,
    )


def _count_trained(config: str, model: HuggingFaceSpec, parameters: int) -> int:
    if not isinstance(model.lora, LoraSpec):
        return parameters
    return lora.count_trained(huggingface.build(config, torch.device("meta")), model.lora)


def plan_memory(
    machine: DeviceCapabilities,
    work: Workload,
    *,
    allow_bf16: bool = True,
    compile: bool = False,
    base_precision: BasePrecision = "auto",
    checkpoint_activations: CheckpointActivations = "auto",
) -> MemoryPlan:
    """Plan how to run ``work`` on ``machine``. Raises FitError if it does not fit.

    ``allow_bf16`` comes from the run spec; the other options are the user's settings.
    """
    if base_precision == "4bit" and machine.device != "cuda":
        raise FitError(
            f"4-bit quantization is not available on the device {machine.device}",
            why="it uses bitsandbytes, which is supported only on NVIDIA GPUs",
            fix="set base_precision = auto in config.toml",
        )
    draft = _draft(machine, work, allow_bf16=allow_bf16, base_precision=base_precision)
    options = {"auto": (False, True), "on": (True,), "off": (False,)}[checkpoint_activations]
    plans = [replace(draft, checkpoint_activations=option) for option in options]
    enough = min(work.batch, -(-MICRO_BATCH_TOKENS // work.context))
    # On a CPU, leave memory for the user's other programs. Built-in models are small, so keep their batches whole.
    rows_max = enough if machine.device == "cpu" and work.pretrained else work.batch
    plans = [replace(plan, rows=min(rows_max, _rows_that_fit(machine, work, plan))) for plan in plans]
    chosen = next((plan for plan in plans if plan.rows >= enough), max(plans, key=lambda plan: plan.rows))
    if chosen.rows == 0:
        raise _too_large(machine, work, plans[-1])
    chosen = replace(chosen, compile=compile)
    return replace(chosen, summary=_summary(machine, work, chosen))


def _draft(
    machine: DeviceCapabilities, work: Workload, *, allow_bf16: bool, base_precision: BasePrecision
) -> MemoryPlan:
    """Choose the dtypes. bf16 is 90 times slower on a CPU that lacks bf16 instructions."""
    use_bf16 = allow_bf16 and machine.fast_bf16
    dtype: BaseDtype = "fp32"
    if work.frozen:
        chosen: dict[BasePrecision, BaseDtype] = {"fp32": "fp32", "bf16": "bf16", "4bit": "nf4"}
        dtype = chosen.get(base_precision, "bf16" if use_bf16 else "fp32")
    return MemoryPlan(
        base_dtype=dtype,
        autocast=use_bf16 and (machine.device == "cuda" or dtype != "fp32"),
        checkpoint_activations=False,
        compile=False,
        rows=work.batch,
        summary="",
    )


def memory_needed(machine: DeviceCapabilities, work: Workload, fit: MemoryPlan) -> int:
    """Return the estimated peak device memory in bytes: persistent state plus one micro-batch."""
    return _persistent_bytes(machine, work, fit) + fit.rows * _row_bytes(work, fit)


def _persistent_bytes(machine: DeviceCapabilities, work: Workload, fit: MemoryPlan) -> int:
    trained = TRAINED_BYTES + (AUTOCAST_COPY_BYTES if fit.autocast else 0)
    if machine.device != "cuda":
        trained += SWARM_BYTES
    return int(work.frozen * DTYPE_BYTES[fit.base_dtype]) + work.trained * trained


def _row_bytes(work: Workload, fit: MemoryPlan) -> int:
    one_layer = work.width * ACTIVATION_BYTES[fit.autocast]
    layers = one_layer * work.layers
    if fit.checkpoint_activations:
        layers = one_layer + work.width * LAYER_INPUT_BYTES * work.layers
    return work.context * (layers + work.vocabulary * LOGIT_BYTES[fit.autocast])


def _rows_that_fit(machine: DeviceCapabilities, work: Workload, fit: MemoryPlan) -> int:
    left = int(machine.memory * MEMORY_SHARE) - _persistent_bytes(machine, work, fit)
    return max(0, min(work.batch, left // _row_bytes(work, fit)))


def _summary(machine: DeviceCapabilities, work: Workload, fit: MemoryPlan) -> str:
    parts = [f"{_count(work.parameters)} parameters on {machine.device}"]
    if work.frozen:
        parts.append(f"{_count(work.trained)} trained in adapters, the rest frozen in {fit.base_dtype}")
    if fit.autocast:
        parts.append("computed in bf16")
    if fit.rows < work.batch:
        parts.append(f"micro-batches of {fit.rows} out of {work.batch} sequences")
    if fit.checkpoint_activations:
        parts.append("activation checkpointing")
    if fit.compile:
        parts.append("compiled")
    needed = _gib(memory_needed(machine, work, fit))
    return f"{', '.join(parts)}: about {needed} of {_gib(machine.memory)} free"


def _too_large(machine: DeviceCapabilities, work: Workload, fit: MemoryPlan) -> FitError:
    needed = memory_needed(machine, work, replace(fit, rows=1))
    return FitError(
        f"this model does not fit: training it needs about {_gib(needed)} of memory",
        why=f"{_gib(machine.memory)} is free on the device {machine.device}",
        fix=next(_remedies(machine, work, fit), "choose a smaller model, or a machine with more memory"),
    )


def _remedies(machine: DeviceCapabilities, work: Workload, fit: MemoryPlan) -> Iterator[str]:
    """Yield the changes that would make the model fit, least disruptive first."""

    def fits(changed: Workload, base_dtype: BaseDtype = fit.base_dtype) -> bool:
        saving = replace(fit, base_dtype=base_dtype, checkpoint_activations=True)
        return _rows_that_fit(machine, changed, saving) > 0

    if fits(work):
        yield "set checkpoint_activations = auto in config.toml"
    four_bits = "set base_precision = 4bit in config.toml (pip install bitsandbytes)"
    if work.frozen and machine.device == "cuda" and fits(work, "nf4"):
        yield four_bits
    adapted = replace(work, trained=work.parameters // ADAPTERS_SHARE)
    if work.pretrained and not work.frozen:
        dtype: BaseDtype = "bf16" if machine.fast_bf16 else "fp32"
        if fits(adapted, dtype):
            yield "train adapters (LoRA) instead of the whole model: add the section [model.lora] to the run spec"
        elif machine.device == "cuda" and fits(adapted, "nf4"):
            yield f"train adapters (LoRA): add the section [model.lora] to the run spec, and {four_bits}"
    context = work.context // 2
    while context >= CONTEXT_MIN:
        if fits(replace(work, context=context)):
            yield f"start a run with a shorter context: model.context = {context} in the run spec"
        context //= 2


def _count(number: int) -> str:
    for unit, name in ((10**9, "billion"), (10**6, "million")):
        if number >= unit:
            return f"{number / unit:.3g} {name}"
    return f"{number:,}"


def _gib(size: int) -> str:
    return f"{size / (1 << 30):.1f} GiB"
