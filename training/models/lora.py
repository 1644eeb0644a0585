"""Low-rank adapters in a model of transformers, by the library peft.

Owns where adapters go and what they begin with. A is drawn from whole numbers that a hash gives, so that all members of
a run begin with the same bits on every processor, and B is zero, so that the model begins as it was. The rest of the
model is frozen.

Relies on: peft for the layers, the names of their parameters and the format of its files. It is imported when a run
asks for adapters and not before.
"""

from __future__ import annotations

import math
import re
import warnings
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch
from blake3 import blake3
from torch import Tensor, nn

from gossamer.training.models.extras import INSTALL
from gossamer.training.models.pretrained_config import PretrainedError
from gossamer.training.spec.models import LoraSpec

ADAPTER = "default"
"""What peft calls an adapter that has no other name."""

ALL_LINEAR = "all-linear"

_ADAPTED = re.compile(r"\.(base_layer|lora_[AB])\b")
"""What lies within an adapted layer."""


def add_adapters(model: Any, lora: LoraSpec, *, seed: int) -> None:
    """Put adapters into ``model`` and freeze everything else. Raises PretrainedError where none would fit."""
    peft = _library()
    model.requires_grad_(False)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # It says that it sets fan_in_fan_out for Conv1D, as it should.
        peft.inject_adapter_in_model(adapter_config(model, lora), model, ADAPTER, low_cpu_mem_usage=True)
    for name, layer in _adapted(model):
        device = layer.get_base_layer().weight.device
        a, b = layer.lora_A[ADAPTER], layer.lora_B[ADAPTER]
        drawn = a.weight if device.type == "meta" else _drawn(f"gossamer/lora/{seed}/{name}", a.weight.shape)
        a.weight = nn.Parameter(drawn.to(device), requires_grad=not lora.freeze_a)
        b.weight = nn.Parameter(torch.zeros(b.weight.shape, device=device))


def adapter_config(model: Any, lora: LoraSpec) -> Any:
    """What peft writes beside adapters. Raises PretrainedError where they would not fit."""
    return _library().LoraConfig(
        r=lora.rank,
        lora_alpha=lora.alpha,
        target_modules=sorted(_targets(model, lora.target_modules)),
        lora_dropout=0.0,
        bias="none",
        task_type="CAUSAL_LM",
        fan_in_fan_out=any(_is_transposed(module) for module in model.modules()),
    )


def count_trained(model: Any, lora: LoraSpec) -> int:
    """Parameters of the adapters that would be trained in ``model``, which may be on the device ``meta``."""
    targets = _targets(model, lora.target_modules)
    sides = 0
    for name, module in _linear_layers(model):
        if name.rpartition(".")[2] in targets:
            out, into = module.weight.shape
            if _is_transposed(module):
                out, into = into, out
            sides += out if lora.freeze_a else into + out
    return lora.rank * sides


def added_weights(model: Any, trained: Mapping[str, Tensor]) -> Iterator[tuple[str, Tensor]]:
    """What the adapters of ``model``, as ``trained`` has them, add to its weights: by name, in fp32, on the CPU."""
    for name, layer in _adapted(model):
        a, b = (
            trained.get(f"{name}.{part}.{ADAPTER}.weight", getattr(layer, part)[ADAPTER].weight)
            for part in ("lora_A", "lora_B")
        )
        product = (b.detach().cpu().float() @ a.detach().cpu().float()) * layer.scaling[ADAPTER]
        yield f"{name}.weight", product.T if layer.fan_in_fan_out else product


def peft_weights(model: Any, trained: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """All adapters of ``model``, as ``trained`` has them, by the names that peft gives them in its files."""
    weights = {
        name: trained.get(name, parameter)
        for name, parameter in model.named_parameters()
        if f".{ADAPTER}." in name
    }
    return {f"base_model.model.{name.replace(f'.{ADAPTER}.', '.')}": each for name, each in weights.items()}


def _targets(model: Any, asked: str) -> set[str]:
    """The last names of the layers that get adapters. Raises PretrainedError for one that no layer has."""
    there = {name.rpartition(".")[2] for name, _ in _linear_layers(model)}
    wanted = there if asked == ALL_LINEAR else {name for name in asked.split(",") if name}
    for name in sorted(wanted - there) or ([] if wanted else [asked]):
        raise PretrainedError(
            f"no layer of this model is called {name}",
            why=f"adapters go into linear layers, and it has {', '.join(sorted(there)) or 'none'}",
            fix=f'set model.lora.target_modules to some of these, or to "{ALL_LINEAR}"',
        )
    return wanted


def _linear_layers(model: Any) -> Iterator[tuple[str, Any]]:
    """Those by which layers mix features, adapted or not; the output head is none of them."""
    head = model.get_output_embeddings()
    for name, module in model.named_modules():
        if hasattr(module, "lora_A"):
            yield name, module.get_base_layer()
        elif _is_linear(module) and module is not head and not _ADAPTED.search(name):
            yield name, module


def _is_linear(module: nn.Module) -> bool:
    return isinstance(module, nn.Linear) or _is_transposed(module)


def _is_transposed(module: nn.Module) -> bool:
    """Whether it is the Conv1D of transformers, a linear layer whose weight is (inputs, outputs)."""
    return type(module).__name__ == "Conv1D"


def _adapted(model: nn.Module) -> Iterator[tuple[str, Any]]:
    return ((name, module) for name, module in model.named_modules() if hasattr(module, "lora_A"))


def _drawn(key: str, shape: torch.Size) -> Tensor:
    """Uniform numbers within 1 / sqrt(inputs), as peft's are; each is rounded once, so alike everywhere."""
    outputs, inputs = shape
    words = np.frombuffer(blake3(key.encode()).digest(length=4 * outputs * inputs), "<u4")
    odd = (words >> 8).astype(np.int32) * 2 - ((1 << 24) - 1)
    scale = np.float32(1 / (math.sqrt(inputs) * (1 << 24)))
    return torch.from_numpy((odd.astype(np.float32) * scale).reshape(outputs, inputs))


def _library() -> Any:
    try:
        import peft
    except ImportError as error:
        raise PretrainedError(
            "this run trains adapters, and the library for that is not installed",
            why=f"it is of an extra of gossamer ({error})",
            fix=INSTALL,
        ) from error
    return peft
