"""Versions of three layers that move and save less data in a step than those of peft and transformers.

Between the matrix products, a GPU spends its time reading and writing activations. These versions consist of ordinary
PyTorch operators, so they need no compiler. Each is the ``forward`` of a subclass, and calls the original when
gradients are off or the dtypes do not suit it. ``training.inner.fast_paths`` checks and installs them.

Shape suffixes: N tokens, I inputs, O outputs, R rank.
"""

import functools
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.function import once_differentiable
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

from gossamer.training.models.adapters.lora import ADAPTER
from gossamer.training.models.formats.frozen_linear import FrozenLinear
from gossamer.training.models.forward.residual_stream import autocasts_to_bf16
from gossamer.training.models.huggingface import llama_layers, rms_norm_class


def fuse(module: Any, forward: Callable[[Any, Tensor], Tensor]) -> None:
    """Unlike modules with a ``forward`` of their own, those of one subclass share their compiled code."""
    if not hasattr(module, "plain_forward"):
        module.__class__ = _subclass(module.__class__, forward)


@functools.cache
def _subclass(base: Any, fused: Callable[[Any, Tensor], Tensor]) -> type:
    def forward(module: Any, inputs: Tensor) -> Tensor:
        return fused(module, inputs)

    return type(base.__name__, (base,), {"forward": forward, "plain_forward": base.forward})


def is_adapted(module: nn.Module) -> bool:
    return hasattr(module, "lora_A")


def adapted_forward(layer: Any, inputs: Tensor) -> Tensor:
    """peft casts the input to fp32, only for autocast to cast it back, and scales and adds in separate passes."""
    if not _can_fuse(layer, inputs):
        return _original(layer, inputs)
    inputs_NI = inputs.reshape(-1, inputs.shape[-1])
    outputs_NO = _with_update(layer, inputs_NI, _reduced(layer, inputs_NI), inputs)
    return outputs_NO.view(*inputs.shape[:-1], outputs_NO.shape[-1])


def is_gated_mlp(module: nn.Module) -> bool:
    return _has_same_code(type(module).forward, llama_layers().LlamaMLP.forward)


def gated_mlp_forward(mlp: Any, inputs: Tensor) -> Tensor:
    """Recompute the activation function and the product in the backward pass. They are half of what an MLP saves."""
    down = mlp.down_proj
    if not torch.is_grad_enabled() or (is_adapted(down) and not _can_fuse(down, inputs)):
        return _original(mlp, inputs)

    def product(gate: Tensor, up: Tensor) -> tuple[Tensor, Tensor | None]:
        hidden_NI = (mlp.act_fn(gate) * up).flatten(0, -2)
        return hidden_NI, _reduced(down, hidden_NI) if is_adapted(down) else None

    hidden_NI, reduced_NR = checkpoint(
        product, mlp.gate_proj(inputs), mlp.up_proj(inputs), use_reentrant=False, preserve_rng_state=False
    )
    outputs_NO: Tensor = down(hidden_NI) if reduced_NR is None else _with_update(down, hidden_NI, reduced_NR)
    return outputs_NO.view(*inputs.shape[:-1], outputs_NO.shape[-1])


def is_rms_norm(module: Any) -> bool:
    return _norm_family(module.__class__) is not None


def rms_norm_forward(norm: Any, inputs: Tensor) -> Tensor:
    """transformers makes several fp32 copies of the input, and saves one. Here only the sums are in fp32."""
    if torch.compiler.is_compiling():  # The compiler fuses it with its neighbors.
        return _original(norm, inputs)
    family, weight = _norm_family(norm.__class__.__base__), getattr(norm, "weight", None)
    # Llama returns the wider dtype, which autocast would only narrow again.
    widens = family == "Llama" and norm.weight.dtype != inputs.dtype and not autocasts_to_bf16(inputs.device)
    if widens or not torch.is_grad_enabled():
        return _original(norm, inputs)
    if family == "Gemma":  # Qwen3.5 has the same.
        weight = norm.weight.float() + 1
    epsilon = norm.variance_epsilon if hasattr(norm, "variance_epsilon") else norm.eps
    outputs: Tensor = _RmsNorm.apply(inputs, weight, epsilon)
    return outputs


@functools.cache
def _norm_family(kind: Any) -> str | None:
    """Return the architecture whose RMS normalization the class ``kind`` copies, if any."""
    if not hasattr(kind, "_norm"):
        return "Llama" if _has_same_code(kind.forward, llama_layers().LlamaRMSNorm.forward) else None
    for family in ("Gemma", "Gemma4"):
        known = rms_norm_class(family)
        if _has_same_code(kind.forward, known.forward) and _has_same_code(kind._norm, known._norm):
            return family
    return None


class _RmsNorm(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, inputs: Tensor, weight: Tensor | None, epsilon: float) -> Tensor:
        length = torch.linalg.vector_norm(inputs, dim=-1, keepdim=True, dtype=torch.float32)
        scale = length.square_().div_(inputs.shape[-1]).add_(epsilon).rsqrt_()
        normalized = torch.mul(inputs, scale, out=torch.empty_like(inputs))
        ctx.save_for_backward(normalized, scale, weight)
        return _weighted(normalized, weight)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, Tensor | None, None]:
        normalized, scale, weight = ctx.saved_tensors
        of_weight = None
        if ctx.needs_input_grad[1]:
            of_weight = (gradient * normalized).flatten(0, -2).sum(0, dtype=weight.dtype)
        gradient = _weighted(gradient, weight)
        projection = (gradient * normalized).mean(-1, keepdim=True)
        return gradient.addcmul_(normalized, projection, value=-1).mul_(scale), of_weight, None


def _weighted(values: Tensor, weight: Tensor | None) -> Tensor:
    """Return a new tensor with the dtype of ``values``."""
    return values.clone() if weight is None else torch.mul(values, weight, out=torch.empty_like(values))


def _can_fuse(layer: Any, inputs: Tensor) -> bool:
    """Without autocast, the adapters of a 16-bit model compute in fp32, and need the cast."""
    is_cast = torch.is_autocast_enabled(inputs.device.type)
    return torch.is_grad_enabled() and (is_cast or inputs.dtype == layer.lora_A[ADAPTER].weight.dtype)


def _adapter_of(layer: Any) -> tuple[Tensor, Tensor, float]:
    """Return both matrices and their scale. ``half_adapters.py`` may have provided scaled copies."""
    if (copies := getattr(layer, "half_weights", None)) is not None:
        return copies[0], copies[1], 1.0
    return layer.lora_A[ADAPTER].weight, layer.lora_B[ADAPTER].weight, layer.scaling[ADAPTER]


def _reduced(layer: Any, inputs_NI: Tensor) -> Tensor:
    is_quantized = isinstance(layer.base_layer, FrozenLinear)  # It computes the whole gradient of its inputs.
    a_RI, _, _ = _adapter_of(layer)
    return F.linear(inputs_NI.detach() if is_quantized else inputs_NI, a_RI)


def _with_update(layer: Any, inputs_NI: Tensor, reduced_NR: Tensor, source: Tensor | None = None) -> Tensor:
    """``inputs_NI`` is a view of ``source``, which other layers may read too."""
    base, (a_RI, b_OR, scale) = layer.base_layer, _adapter_of(layer)
    if isinstance(base, FrozenLinear):
        return base.adapted(inputs_NI, reduced_NR, a_RI, b_OR if scale == 1 else b_OR * scale, source)
    outputs_NO: Tensor = base(inputs_NI)
    return outputs_NO.addmm_(reduced_NR.to(outputs_NO.dtype), b_OR.to(outputs_NO.dtype).T, alpha=scale)


def _original(module: Any, inputs: Tensor) -> Tensor:
    outputs: Tensor = module.plain_forward(inputs)
    return outputs


def _has_same_code(first: Callable[..., Any], second: Callable[..., Any]) -> bool:
    """transformers copies Llama's layers into other architectures, and gives the same names to layers that differ."""
    codes = getattr(first, "__code__", None), second.__code__
    return all(
        getattr(codes[0], part, None) == getattr(codes[1], part)
        for part in ("co_code", "co_names", "co_consts")
    )
