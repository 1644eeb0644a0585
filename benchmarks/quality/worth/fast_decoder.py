"""A faster forward pass for Pythia's decoder under adapters, whose attention has exact gradients.

It computes the same function as transformers. An adapted layer is a single autograd operation, each
document gets an attention call of its own, and the rotary embedding is one complex multiplication.

Pythia's keys share a component so large that attention scores reach tens of thousands, and the backward pass of
PyTorch's fused CPU attention then loses most of its precision. Subtracting a document's mean key changes no
probability and avoids that.

Shape suffixes: N tokens, D width, H heads, E head size.
"""

from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from transformers.modeling_outputs import BaseModelOutputWithPast

from gossamer.training.models.adapters.lora import ADAPTER


def use_fast_decoder(model: Any) -> None:
    """Replace the forward pass of a ``GPTNeoXForCausalLM`` with adapters on all linear layers or on none."""
    assert model.config.use_parallel_residual
    decoder = model.gpt_neox
    decoder.forward = partial(_decode, decoder)


def _decode(
    decoder: Any, input_ids: Tensor, *, position_ids: Tensor | None, **_: object
) -> BaseModelOutputWithPast:
    if position_ids is None:
        position_ids = torch.arange(input_ids.shape[1]).expand_as(input_ids)
    is_start = position_ids == 0
    is_start[:, 0] = True
    starts = is_start.flatten().nonzero()[:, 0]
    lengths = starts.diff(append=torch.tensor([is_start.numel()])).tolist()
    rotation, order = _rotary(decoder, position_ids.flatten())
    hidden_ND = decoder.embed_in(input_ids.flatten())
    for layer in decoder.layers:
        qkv = _linear(layer.attention.query_key_value, layer.input_layernorm(hidden_ND)).index_select(
            1, order
        )
        pairs = torch.view_as_complex(qkv.view(len(qkv), -1, *rotation.shape[2:], 2))
        rotated_NH3E = torch.view_as_real(pairs * rotation).flatten(-2)
        attended_ND = torch.cat([_attend(document) for document in rotated_NH3E.split(lengths)])
        expanded = F.gelu(_linear(layer.mlp.dense_h_to_4h, layer.post_attention_layernorm(hidden_ND)))
        hidden_ND = hidden_ND + _linear(layer.attention.dense, attended_ND)
        hidden_ND = hidden_ND + _linear(layer.mlp.dense_4h_to_h, expanded)
    hidden: Any = decoder.final_layer_norm(hidden_ND).view(*input_ids.shape, -1)
    return BaseModelOutputWithPast(last_hidden_state=hidden)


def _rotary(decoder: Any, positions_N: Tensor) -> tuple[Tensor, Tensor]:
    """Return complex factors (N, 1, 3, E / 2), and an order of the projection's rows that makes pairs adjacent."""
    heads, frequencies = decoder.config.num_attention_heads, decoder.rotary_emb.inv_freq
    size, pairs = decoder.config.hidden_size // heads, len(frequencies)
    angles = torch.zeros(len(positions_N), 1, 3, size // 2)
    angles[:, 0, :2, :pairs] = positions_N[:, None, None] * frequencies
    order = torch.arange(heads * 3 * size).view(heads, 3, size)
    order[:, :2, : 2 * pairs] = order[:, :2, torch.arange(2 * pairs).view(2, pairs).T.flatten()]
    return torch.polar(torch.ones_like(angles), angles), order.flatten()


def _attend(document_NH3E: Tensor) -> Tensor:
    query, key, value = (part.transpose(0, 1)[None] for part in document_NH3E.unbind(2))
    centered = key - key.detach().mean(2, keepdim=True)
    attended_1HNE = F.scaled_dot_product_attention(query, centered, value, is_causal=True)
    return attended_1HNE[0].transpose(0, 1).flatten(1)


def _linear(layer: Any, inputs: Tensor) -> Tensor:
    if isinstance(layer, nn.Linear):
        return F.linear(inputs, layer.weight, layer.bias)
    base, a, b = layer.base_layer, layer.lora_A[ADAPTER].weight, layer.lora_B[ADAPTER].weight
    outputs: Tensor = _AdaptedLinear.apply(inputs, base.weight, base.bias, a, b, layer.scaling[ADAPTER])  # type: ignore[no-untyped-call]
    return outputs


class _AdaptedLinear(torch.autograd.Function):
    """``inputs @ (weight + scale * b @ a).T + bias``, with frozen ``weight`` and ``bias``."""

    @staticmethod
    def forward(
        context: Any, inputs: Tensor, weight: Tensor, bias: Tensor, a: Tensor, b: Tensor, scale: float
    ) -> Tensor:
        projected = F.linear(inputs, a).mul_(scale)
        context.save_for_backward(inputs, projected, weight, a, b)
        context.scale = scale
        return F.linear(inputs, weight, bias).addmm_(projected, b.T)

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        inputs, projected, weight, a, b = context.saved_tensors
        inner = (gradient @ b).mul_(context.scale)
        return (
            (gradient @ weight).addmm_(inner, a),
            None,
            None,
            inner.T @ inputs,
            gradient.T @ projected,
            None,
        )
