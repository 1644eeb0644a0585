"""LoRA adapters for transformers models, built with peft.

A is initialized from hash-derived integers, so all members start from identical bits on any CPU. B starts at
zero, so the adapted model initially equals the base model, which is frozen. peft provides the layers, the
parameter names and the file format, and is imported lazily.
"""

import math
import re
import sys
import warnings
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, Literal

import numpy as np
import torch
from blake3 import blake3
from torch import Tensor, nn

from gossamer.common.imports import large_imports
from gossamer.training.models.adapters import token_deltas
from gossamer.training.models.definition.extras import INSTALL
from gossamer.training.models.definition.pretrained_config import PretrainedError
from gossamer.training.models.definition.towers import trainable_modules
from gossamer.training.spec.models import LoraSpec

ADAPTER = "default"
"""peft's name for an unnamed adapter."""

ALL_LINEAR = "all-linear"

MAMBA_TYPES = frozenset({"falcon_h1", "falcon_mamba", "mamba", "mamba2", "nemotron_h"})
"""Model types for which peft refuses adapters on ``out_proj``, because fused kernels would bypass them."""


def add_adapters(model: Any, lora: LoraSpec, *, seed: int, freeze_towers: bool = False) -> None:
    """Add adapters to ``model``, which may be on ``meta``, and freeze the rest. Raises PretrainedError."""
    inject_adapters(model, lora, _targets(model, lora.target_modules, freeze_towers=freeze_towers))
    for name, layer in _adapted(model):
        device = layer.get_base_layer().weight.device
        a, b = layer.lora_A[ADAPTER], layer.lora_B[ADAPTER]
        initial = a.weight
        if device.type != "meta" or lora.freeze_a:  # Exports need the values of a frozen A, even on meta.
            initial = initial_a(seed, name, a.weight.shape)
        a.weight = nn.Parameter(initial if device.type == "meta" else initial.to(device), not lora.freeze_a)
        b.weight = nn.Parameter(torch.zeros(b.weight.shape, device=device))


def inject_adapters(model: nn.Module, lora: LoraSpec, targets: Mapping[str, nn.Module]) -> None:
    """Freeze ``model``, and give the layers ``targets`` adapters whose weights are on ``meta``."""
    peft = _library()
    model.requires_grad_(False)
    with warnings.catch_warnings():
        # peft warns when it sets fan_in_fan_out for Conv1D, which is correct.
        warnings.simplefilter("ignore")
        try:
            peft.inject_adapter_in_model(_config(lora, targets), model, ADAPTER, low_cpu_mem_usage=True)
        except (ValueError, TypeError) as error:
            raise _not_adaptable(str(error).strip().partition("\n")[0]) from error
    for name in sorted(dict(_adapted(model)).keys() ^ targets.keys()):
        raise _not_adaptable(f"it does not treat {name} as requested")


def change_nothing(trained: Mapping[str, Tensor]) -> bool:
    return not any(tensor.any() for name, tensor in trained.items() if ".lora_A." not in name)


def turn_off(model: Any) -> None:
    """Make ``model`` skip its adapters and deltas. peft's own switch would freeze the parameters of all copies."""
    for _, layer in _adapted(model):
        layer._disable_adapters = True
    for module in model.modules():
        if isinstance(module, token_deltas.TokenDeltas):
            module.is_on = False


def adapter_config(model: Any, lora: LoraSpec) -> Any:
    """Return peft's config for the adapters that ``model`` has.

    SGLang would drop trained rows without a word. It refuses layers that are named by a pattern, which peft allows.
    """
    config = _config(lora, {name: layer.get_base_layer() for name, layer in _adapted(model)})
    config.trainable_token_indices = token_deltas.trained_rows(model) or None
    if config.trainable_token_indices:
        config.target_modules = rf"(.*\.)?({'|'.join(map(re.escape, sorted(config.target_modules)))})"
    return config


def trained_matrices(
    model: Any, lora: LoraSpec, *, freeze_towers: bool = False
) -> Iterator[tuple[Literal["A", "B"], tuple[int, int]]]:
    """Yield the side and shape of each trained matrix in the adapters for ``model``. Raises PretrainedError."""
    for module in _targets(model, lora.target_modules, freeze_towers=freeze_towers).values():
        fan_out, fan_in = module.weight.shape
        if _is_transposed(module):
            fan_out, fan_in = fan_in, fan_out
        if not lora.freeze_a:
            yield "A", (lora.rank, fan_in)
        yield "B", (fan_out, lora.rank)


def count_trained(model: Any, lora: LoraSpec, *, freeze_towers: bool = False) -> int:
    """Return the number of trained parameters in the adapters for ``model``. Raises PretrainedError."""
    matrices = trained_matrices(model, lora, freeze_towers=freeze_towers)
    tokens = len(lora.row_ids) + len(lora.train_tokens or ())
    deltas = tokens * token_deltas.values_per_token(model) if tokens else 0
    return sum(rows * columns for _, (rows, columns) in matrices) + deltas


def mergers(model: Any, trained: Mapping[str, Tensor]) -> Iterator[tuple[str, Callable[..., Tensor]]]:
    """Yield each adapted weight's name, and a function that adds its adapter in ``trained`` to an fp32 base value."""
    for name, layer in _adapted(model):
        a, b = (
            trained.get(f"{name}.{part}.{ADAPTER}.weight", getattr(layer, part)[ADAPTER].weight)
            for part in ("lora_A", "lora_B")
        )
        yield f"{name}.weight", partial(_merged, layer, a, b)
    yield from token_deltas.mergers(model, trained)


def has_fused_experts(model: Any) -> bool:
    """Return whether ``model`` stacks the weights of MoE experts in 3-D tensors, which get no adapters."""
    return any("experts" in name and weight.dim() == 3 for name, weight in model.named_parameters())


def peft_weights(model: Any, trained: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return all adapter tensors, with values from ``trained``, under the names used in peft's files."""
    weights = {
        name: trained.get(name, parameter)
        for name, parameter in model.named_parameters()
        if f".{ADAPTER}." in name
    }
    return {peft_key(name): tensor for name, tensor in weights.items()}


def peft_key(name: str) -> str:
    """Return the key of a parameter in peft's files. Despite its name, that of token deltas holds whole rows."""
    name = name.replace(token_deltas.SUFFIX, ".token_adapter.trainable_tokens_delta")
    return f"base_model.model.{name.replace(f'.{ADAPTER}.', '.')}"


def linear_layers(model: Any) -> Iterator[tuple[str, Any]]:
    """Yield the linear layers of a model without adapters, except the output head."""
    # BLT's head has always had an adapter, because it has the same name as a layer of its patcher.
    head = None if model.config.model_type == "blt" else model.get_output_embeddings()
    for name, module in model.named_modules():
        if (isinstance(module, nn.Linear) or _is_transposed(module)) and module is not head:
            yield name, module


def _config(lora: LoraSpec, targets: Mapping[str, nn.Module]) -> Any:
    return _library().LoraConfig(
        r=lora.rank,
        lora_alpha=lora.alpha,
        target_modules=sorted(targets),
        lora_dropout=0.0,
        bias="none",
        task_type="CAUSAL_LM",
        fan_in_fan_out=any(map(_is_transposed, targets.values())),
    )


def _merged(layer: Any, a: Tensor, b: Tensor, base: Tensor, rows: slice = slice(None)) -> Tensor:
    """``base`` holds these ``rows`` of the weight."""
    is_transposed = _is_transposed(layer.get_base_layer())
    a, b = (a[:, rows], b) if is_transposed else (a, b[rows])
    product: Tensor = (b.detach().cpu().float() @ a.detach().cpu().float()).mul_(layer.scaling[ADAPTER])
    return (product.T if is_transposed else product).add_(base)


def _targets(model: Any, requested: str, *, freeze_towers: bool) -> dict[str, Any]:
    """Return the layers to adapt by their full paths. Raises PretrainedError for a name that matches none.

    Given short names, peft would also adapt a tower's layers and fused experts that have the same names.
    """
    trainable = trainable_modules(model, freeze_towers=freeze_towers)
    available = {
        path: layer
        for path, layer in linear_layers(model)
        if layer in trainable and _is_adaptable(path, layer, model.config.get_text_config().model_type)
    }
    if requested == ALL_LINEAR and available:
        return available
    targets: dict[str, Any] = {}
    for name in sorted(filter(None, requested.split(","))) or [requested]:
        matches = {path: layer for path, layer in available.items() if f".{path}".endswith(f".{name}")}
        if not matches:
            names = ", ".join(sorted({path.rpartition(".")[2] for path in available})) or "none"
            experts = "; its routed experts cannot have adapters" if has_fused_experts(model) else ""
            raise PretrainedError(
                f"no layer of this model is called {name}",
                why=f"adapters attach to linear layers, and this model has {names}{experts}",
                fix=f'set model.lora.target_modules to some of these, or to "{ALL_LINEAR}"',
            )
        targets |= matches
    return targets


def _is_adaptable(path: str, layer: nn.Module, model_type: str) -> bool:
    if type(layer).__name__.endswith("Router"):  # It derives from Linear, but returns the chosen experts.
        return False
    return not (model_type in MAMBA_TYPES and path.endswith(".out_proj"))


def _not_adaptable(reason: str) -> PretrainedError:
    return PretrainedError(
        "peft cannot add adapters to these layers of the model",
        why=reason,
        fix='name other layers in model.lora.target_modules, such as "q_proj,v_proj"',
    )


def _is_transposed(module: nn.Module) -> bool:
    """Return whether ``module`` is, or replaces in a quantized format, a Conv1D, whose weight is (inputs, outputs)."""
    return getattr(module, "source_cls", type(module)).__name__ == "Conv1D"


def _adapted(model: nn.Module) -> Iterator[tuple[str, Any]]:
    return ((name, module) for name, module in model.named_modules() if hasattr(module, "lora_A"))


def initial_a(seed: int, path: str, shape: torch.Size) -> Tensor:
    """Return uniform values in +-1 / sqrt(inputs), like peft's. Each is rounded once, so it is identical everywhere."""
    outputs, inputs = shape
    key = f"gossamer/lora/{seed}/{path}"
    words = np.frombuffer(blake3(key.encode()).digest(length=4 * outputs * inputs), "<u4")
    odd = (words >> 8).astype(np.int32) * 2 - ((1 << 24) - 1)
    scale = np.float32(1 / (math.sqrt(inputs) * (1 << 24)))
    return torch.from_numpy((odd.astype(np.float32) * scale).reshape(outputs, inputs))


def _library() -> Any:
    try:
        with large_imports():
            import peft
    except ImportError as error:
        raise PretrainedError(
            "this run trains adapters, but peft is not installed",
            why=f"it is an optional extra of gossamer ({error})",
            fix=INSTALL,
        ) from error
    # peft imports bitsandbytes, and with it torch's compiler, only to recognize layers that cannot exist before then.
    for check in ("is_bnb_available", "is_bnb_4bit_available"):
        setattr(peft.tuners.lora.model, check, lambda: "bitsandbytes" in sys.modules)
    return peft
