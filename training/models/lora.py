"""LoRA adapters for transformers models, built with peft.

A is initialized from hash-derived integers, so all members start from identical bits on any CPU. B starts at
zero, so the adapted model initially equals the base model, which is frozen. peft provides the layers, the
parameter names and the file format, and is imported lazily.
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
"""peft's name for an unnamed adapter."""

ALL_LINEAR = "all-linear"

_ADAPTED = re.compile(r"\.(base_layer|lora_[AB])\b")


def add_adapters(model: Any, lora: LoraSpec, *, seed: int) -> None:
    """Add adapters to ``model`` and freeze the rest. Raises PretrainedError if a target layer does not exist."""
    peft = _library()
    model.requires_grad_(False)
    with warnings.catch_warnings():
        # peft warns when it sets fan_in_fan_out for Conv1D, which is correct.
        warnings.simplefilter("ignore")
        peft.inject_adapter_in_model(adapter_config(model, lora), model, ADAPTER, low_cpu_mem_usage=True)
    for name, layer in _adapted(model):
        device = layer.get_base_layer().weight.device
        a, b = layer.lora_A[ADAPTER], layer.lora_B[ADAPTER]
        initial = (
            a.weight if device.type == "meta" else _initial_a(f"gossamer/lora/{seed}/{name}", a.weight.shape)
        )
        a.weight = nn.Parameter(initial.to(device), requires_grad=not lora.freeze_a)
        b.weight = nn.Parameter(torch.zeros(b.weight.shape, device=device))


def adapter_config(model: Any, lora: LoraSpec) -> Any:
    """Return peft's config for the adapters. Raises PretrainedError if a target layer does not exist."""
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
    targets = _targets(model, lora.target_modules)
    sides = 0
    for name, module in _linear_layers(model):
        if name.rpartition(".")[2] in targets:
            fan_out, fan_in = module.weight.shape
            if _is_transposed(module):
                fan_out, fan_in = fan_in, fan_out
            sides += fan_out if lora.freeze_a else fan_in + fan_out
    return lora.rank * sides


def added_weights(model: Any, trained: Mapping[str, Tensor]) -> Iterator[tuple[str, Tensor]]:
    """Yield each adapted weight's name and its fp32 CPU delta, using the adapter values in ``trained``."""
    for name, layer in _adapted(model):
        a, b = (
            trained.get(f"{name}.{part}.{ADAPTER}.weight", getattr(layer, part)[ADAPTER].weight)
            for part in ("lora_A", "lora_B")
        )
        product = (b.detach().cpu().float() @ a.detach().cpu().float()) * layer.scaling[ADAPTER]
        yield f"{name}.weight", product.T if layer.fan_in_fan_out else product


def peft_weights(model: Any, trained: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return all adapter tensors, with values from ``trained``, under the names used in peft's files."""
    weights = {
        name: trained.get(name, parameter)
        for name, parameter in model.named_parameters()
        if f".{ADAPTER}." in name
    }
    return {
        f"base_model.model.{name.replace(f'.{ADAPTER}.', '.')}": tensor for name, tensor in weights.items()
    }


def _targets(model: Any, requested: str) -> set[str]:
    """Return the final name components of the layers to adapt. Raises PretrainedError for an unknown name."""
    available = {name.rpartition(".")[2] for name, _ in _linear_layers(model)}
    wanted = available if requested == ALL_LINEAR else {name for name in requested.split(",") if name}
    for name in sorted(wanted - available) or ([] if wanted else [requested]):
        raise PretrainedError(
            f"no layer of this model is called {name}",
            why=f"adapters attach to linear layers, and this model has {', '.join(sorted(available)) or 'none'}",
            fix=f'set model.lora.target_modules to some of these, or to "{ALL_LINEAR}"',
        )
    return wanted


def _linear_layers(model: Any) -> Iterator[tuple[str, Any]]:
    """Yield the linear layers, adapted or not, except the output head."""
    head = model.get_output_embeddings()
    for name, module in model.named_modules():
        is_linear = isinstance(module, nn.Linear) or _is_transposed(module)
        if hasattr(module, "lora_A"):
            yield name, module.get_base_layer()
        elif is_linear and module is not head and not _ADAPTED.search(name):
            yield name, module


def _is_transposed(module: nn.Module) -> bool:
    """Return whether ``module`` is transformers' Conv1D, a linear layer whose weight is (inputs, outputs)."""
    return type(module).__name__ == "Conv1D"


def _adapted(model: nn.Module) -> Iterator[tuple[str, Any]]:
    return ((name, module) for name, module in model.named_modules() if hasattr(module, "lora_A"))


def _initial_a(key: str, shape: torch.Size) -> Tensor:
    """Return uniform values in +-1 / sqrt(inputs), like peft's. Each is rounded once, so it is identical everywhere."""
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
            "this run trains adapters, but peft is not installed",
            why=f"it is an optional extra of gossamer ({error})",
            fix=INSTALL,
        ) from error
    return peft
