"""How a model is run so that it fits the machine, and whether it can be.

Owns every decision that follows from a model's size and the machine: what a frozen model is held in, whether steps are
computed in bf16, whether activations are computed twice, and how many rows of a batch are worked on at once. None of
them changes what is learned, but for rounding. Everything here is arithmetic on plain numbers, so a model can be
refused before it is downloaded.

Memory is estimated from what was measured of GPT-2, Llama and the GPT of ``training.models.gpt``, a little to the
safe side.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Literal, TypeAlias

import torch

from gossamer.common.errors import GossamerError
from gossamer.training.devices.capabilities import Machine
from gossamer.training.models import huggingface, lora
from gossamer.training.models.tuned_model import BaseDtype
from gossamer.training.spec.models import GptSpec, HuggingFaceSpec, LoraSpec, MlpSpec
from gossamer.training.spec.run_spec import RunSpec

BasePrecision: TypeAlias = Literal["auto", "fp32", "bf16", "4bit"]
CheckpointActivations: TypeAlias = Literal["auto", "on", "off"]

MEMORY_SHARE = 0.9
"""Of the free memory may be used."""

TOKENS_AT_ONCE = 512
"""More in a piece of a batch make a processor no quicker. With fewer, steps slow down, and computing activations twice
to make room is worth it."""

DTYPE_BYTES: dict[BaseDtype, float] = {"fp32": 4.0, "bf16": 2.0, "nf4": 0.6}
"""Of a frozen parameter."""

TRAINED_BYTES = 16
"""Of a trained parameter: weight, gradient and two vectors of the optimizer, in fp32."""

REDUCED_COPY_BYTES = 2
"""More of a trained parameter while a step is computed in bf16."""

SWARM_BYTES = 24
"""Of a trained parameter, in the machine's own memory: anchor, momentum, what is owed, and copies during a merge."""

ACTIVATION_BYTES = {False: 112, True: 80}
"""Kept for the way back, of each layer, token and unit of width: in fp32, and in bf16."""

LAYER_INPUT_BYTES = 4
"""What is left of that where activations are computed twice."""

LOGIT_BYTES = {False: 20, True: 24}
"""Of each token and symbol of the vocabulary: logits, their logarithms and gradients, at the worst moment."""

CONTEXT_MIN = 64
"""No shorter context is recommended."""

ADAPTERS_SHARE = 100
"""One parameter in so many is trained with usual adapters."""


class FitError(GossamerError):
    """A model that cannot be trained on this machine, or not as its owner wants."""


@dataclass(frozen=True, slots=True)
class Work:
    """What is trained, in numbers."""

    parameters: int
    trained: int
    """As many as there are, or the adapters'."""
    layers: int
    width: int
    vocabulary: int
    context: int
    batch: int
    """Rows of a batch."""
    pretrained: bool = False
    """Whether it is a Hugging Face model, which could be given adapters."""

    @property
    def frozen(self) -> int:
        """Parameters of the model below adapters."""
        return self.parameters if self.trained < self.parameters else 0


@dataclass(frozen=True, slots=True)
class Fit:
    """How a model is run here."""

    base_dtype: BaseDtype
    """What a frozen model is held in."""
    autocast: bool
    """Whether matrices are multiplied in bf16."""
    checkpoint_activations: bool
    compile: bool
    rows: int
    """Rows of a batch that are worked on at once."""
    summary: str
    """All of this in a sentence."""


def work_of(spec: RunSpec, config: str | None = None) -> Work | None:
    """The work of a run; ``config`` is the text of a Hugging Face model's. None for an MLP, which fits everywhere.

    Raises PretrainedError for a config of no use.
    """
    model = spec.model
    if isinstance(model, MlpSpec):
        return None
    if isinstance(model, GptSpec):
        return Work(
            parameters=model.parameters,
            trained=model.parameters,
            layers=model.layers,
            width=model.width,
            vocabulary=model.vocab,
            context=model.context,
            batch=spec.train.batch,
        )
    assert config is not None, "a Hugging Face model is known by its config"
    sketch = huggingface.look(config, model.context)
    return Work(
        parameters=sketch.parameters,
        trained=_count_trained(config, model, sketch.parameters),
        layers=sketch.layers,
        width=sketch.width,
        vocabulary=sketch.vocabulary,
        context=model.context,
        batch=spec.train.batch,
        pretrained=True,
    )


def _count_trained(config: str, model: HuggingFaceSpec, parameters: int) -> int:
    if not isinstance(model.lora, LoraSpec):
        return parameters
    return lora.count_trained(huggingface.build(config, torch.device("meta")), model.lora)


def fit_to(
    machine: Machine,
    work: Work,
    *,
    reduced: bool = True,
    compile: bool = False,
    base_precision: BasePrecision = "auto",
    checkpoint_activations: CheckpointActivations = "auto",
) -> Fit:
    """How ``work`` is done on ``machine``; ``reduced`` is whether the run allows bf16, the rest is its owner's choice.

    Raises FitError where it cannot be done.
    """
    if base_precision == "4bit" and machine.device != "cuda":
        raise FitError(
            f"a model cannot be held in 4 bits on the device {machine.device}",
            why="the library that does it, bitsandbytes, is used on NVIDIA GPUs only",
            fix="set base_precision = auto in config.toml",
        )
    draft = _draft(machine, work, reduced=reduced, base_precision=base_precision)
    ways = {"auto": (False, True), "on": (True,), "off": (False,)}[checkpoint_activations]
    plans = [replace(draft, checkpoint_activations=way) for way in ways]
    enough = min(work.batch, -(-TOKENS_AT_ONCE // work.context))
    # A processor's memory is its owner's too. Models from nothing are small, and their batches stay whole.
    wanted = enough if machine.device == "cpu" and work.pretrained else work.batch
    plans = [replace(plan, rows=min(wanted, _rows_that_fit(machine, work, plan))) for plan in plans]
    chosen = next((plan for plan in plans if plan.rows >= enough), max(plans, key=lambda plan: plan.rows))
    if chosen.rows == 0:
        raise _too_large(machine, work, plans[-1])
    chosen = replace(chosen, compile=compile)
    return replace(chosen, summary=_summary(machine, work, chosen))


def _draft(machine: Machine, work: Work, *, reduced: bool, base_precision: BasePrecision) -> Fit:
    """What does not depend on memory. A processor without instructions for bf16 takes 90 times as long with it."""
    quick = reduced and machine.fast_bf16
    held: BaseDtype = "fp32"
    if work.frozen:
        chosen: dict[BasePrecision, BaseDtype] = {"fp32": "fp32", "bf16": "bf16", "4bit": "nf4"}
        held = chosen.get(base_precision, "bf16" if quick else "fp32")
    return Fit(
        base_dtype=held,
        autocast=quick and (machine.device == "cuda" or held != "fp32"),
        checkpoint_activations=False,
        compile=False,
        rows=work.batch,
        summary="",
    )


def memory_needed(machine: Machine, work: Work, fit: Fit) -> int:
    """Bytes on the device that ``work`` takes when it is done so: what lasts, and the largest piece of a batch."""
    return _lasting(machine, work, fit) + fit.rows * _row(work, fit)


def _lasting(machine: Machine, work: Work, fit: Fit) -> int:
    trained = TRAINED_BYTES + (REDUCED_COPY_BYTES if fit.autocast else 0)
    if machine.device != "cuda":
        trained += SWARM_BYTES
    return int(work.frozen * DTYPE_BYTES[fit.base_dtype]) + work.trained * trained


def _row(work: Work, fit: Fit) -> int:
    one_layer = work.width * ACTIVATION_BYTES[fit.autocast]
    layers = one_layer * work.layers
    if fit.checkpoint_activations:
        layers = one_layer + work.width * LAYER_INPUT_BYTES * work.layers
    return work.context * (layers + work.vocabulary * LOGIT_BYTES[fit.autocast])


def _rows_that_fit(machine: Machine, work: Work, fit: Fit) -> int:
    left = int(machine.memory * MEMORY_SHARE) - _lasting(machine, work, fit)
    return max(0, min(work.batch, left // _row(work, fit)))


def _summary(machine: Machine, work: Work, fit: Fit) -> str:
    parts = [f"{_count(work.parameters)} parameters on {machine.device}"]
    if work.frozen:
        parts.append(f"{_count(work.trained)} trained in adapters, the rest held in {fit.base_dtype}")
    if fit.autocast:
        parts.append("computed in bf16")
    if fit.rows < work.batch:
        parts.append(f"{fit.rows} of {work.batch} rows at once")
    if fit.checkpoint_activations:
        parts.append("activations computed twice to save memory")
    if fit.compile:
        parts.append("compiled")
    needed = _gib(memory_needed(machine, work, fit))
    return f"{', '.join(parts)}: about {needed} of the {_gib(machine.memory)} that are free"


def _too_large(machine: Machine, work: Work, fit: Fit) -> FitError:
    needed = memory_needed(machine, work, replace(fit, rows=1))
    return FitError(
        f"this model does not fit: to train it takes about {_gib(needed)} of memory",
        why=f"{_gib(machine.memory)} are free on the device {machine.device}",
        fix=next(_remedies(machine, work, fit), "choose a smaller model, or a machine with more memory"),
    )


def _remedies(machine: Machine, work: Work, fit: Fit) -> Iterator[str]:
    """What would help, the least trouble first."""

    def fits(changed: Work, base_dtype: BaseDtype = fit.base_dtype) -> bool:
        saving = replace(fit, base_dtype=base_dtype, checkpoint_activations=True)
        return _rows_that_fit(machine, changed, saving) > 0

    if fits(work):
        yield "set checkpoint_activations = auto in config.toml"
    four_bits = "set base_precision = 4bit in config.toml (pip install bitsandbytes)"
    if work.frozen and machine.device == "cuda" and fits(work, "nf4"):
        yield four_bits
    adapted = replace(work, trained=work.parameters // ADAPTERS_SHARE)
    if work.pretrained and not work.frozen:
        held: BaseDtype = "bf16" if machine.fast_bf16 else "fp32"
        if fits(adapted, held):
            yield "train adapters (LoRA) in place of the whole model: add the section [model.lora] to the run spec"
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
