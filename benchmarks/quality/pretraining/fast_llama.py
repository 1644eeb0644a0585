"""The forward pass of a Llama in fewer operations. It computes the same function as transformers.

In a tiny model, the overhead of each operation is most of a step.

Shape suffixes: B sequences, T tokens, N = B x T, D width, H heads, E head size.
"""

from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F
from transformers.modeling_outputs import BaseModelOutputWithPast


def use_fast_llama(model: Any) -> None:
    """Replace the forward pass of a ``LlamaForCausalLM`` without grouped queries."""
    decoder, config = model.model, model.config
    heads, size = config.num_attention_heads, config.head_dim
    angles = torch.zeros(config.max_position_embeddings, 3, heads, size // 2)
    angles[:, :2] = torch.arange(len(angles))[:, None, None, None] * decoder.rotary_emb.inv_freq
    # Queries and keys are reordered so that each rotated pair is one complex number.
    order = torch.arange(3 * heads * size).view(3, heads, size)
    order[:2] = order[:2, :, torch.arange(size).view(2, -1).T.flatten()]
    decoder.forward = partial(_decode, decoder, torch.polar(torch.ones_like(angles), angles), order.flatten())


def _decode(
    decoder: Any,
    rotation: Tensor,
    order: Tensor,
    input_ids: Tensor,
    *,
    position_ids: Tensor | None,
    **_: object,
) -> BaseModelOutputWithPast:
    rows, length = input_ids.shape
    rotation, mask = rotation[:length], _document_mask(position_ids)
    hidden_ND = decoder.embed_tokens(input_ids.flatten())
    for layer in decoder.layers:
        attention, mlp = layer.self_attn, layer.mlp
        weight = torch.cat([attention.q_proj.weight, attention.k_proj.weight, attention.v_proj.weight])
        qkv = F.linear(_norm(layer.input_layernorm, hidden_ND), weight.index_select(0, order))
        pairs = torch.view_as_complex(qkv.view(rows, *rotation.shape, 2)) * rotation
        query, key, value = torch.view_as_real(pairs).flatten(-2).transpose(1, 3).unbind(2)
        attended_BHTE = F.scaled_dot_product_attention(query, key, value, mask, is_causal=mask is None)
        attended_ND = attended_BHTE.transpose(1, 2).reshape_as(hidden_ND)
        hidden_ND = hidden_ND + F.linear(attended_ND, attention.o_proj.weight)
        normed_ND = _norm(layer.post_attention_layernorm, hidden_ND)
        gated = F.silu(F.linear(normed_ND, mlp.gate_proj.weight)) * F.linear(normed_ND, mlp.up_proj.weight)
        hidden_ND = hidden_ND + F.linear(gated, mlp.down_proj.weight)
    hidden: Any = _norm(decoder.norm, hidden_ND).view(rows, length, -1)
    return BaseModelOutputWithPast(last_hidden_state=hidden)


def _norm(norm: Any, hidden_ND: Tensor) -> Tensor:
    return F.rms_norm(hidden_ND, hidden_ND.shape[1:], norm.weight, norm.variance_epsilon)


def _document_mask(positions_BT: Tensor | None) -> Tensor | None:
    if positions_BT is None or bool(positions_BT[:, 1:].all()):
        return None
    documents_BT = (positions_BT == 0).cumsum(1)
    return (documents_BT[:, None, :, None] == documents_BT[:, None, None, :]).tril()
