"""Adapts a transformers causal language model to take one packed-batch argument and return only logits.

Documents that share a sequence are isolated from each other, and no KV cache is built. The output head, a
third of a small model's compute, runs only for tokens in the loss mask. This assumes that anything after the
head, such as logit capping, is element-wise.

Given neither a mask nor a cache, transformers stops attention wherever the position ids restart. The
architectures in ``NEEDS_EXPLICIT_MASK`` do not, and get a mask instead. The few that take no position ids,
such as Bloom and Mamba, treat a sequence as one document.
"""

from __future__ import annotations

import inspect
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor, nn

NEEDS_EXPLICIT_MASK = {"biogpt", "falcon", "opt", "xglm"}
"""Model types that do not infer document boundaries from position ids."""


class PackedInputs(NamedTuple):
    tokens: Tensor
    """Shape (rows, length)."""
    positions: Tensor | None = None
    """Position ids of the same shape, restarting at 0 for each document. None means one document per row."""
    logit_indices: Tensor | None = None
    """Indices (n,) into the flattened tokens for which logits are needed. None means all."""


def take_packed_inputs(model: nn.Module) -> None:
    """Make ``model`` map ``PackedInputs`` or tokens to logits: (rows, length, V), or (n, V) for n ``logit_indices``."""
    # Hooks, unlike a wrapper module, preserve the parameter names that transformers expects.
    _PackedInputHooks(model)


class _PackedInputHooks:
    def __init__(self, model: nn.Module) -> None:
        self._logit_indices: Tensor | None = None
        self._takes_positions = "position_ids" in inspect.signature(model.forward).parameters
        self._needs_mask = cast(Any, model).config.model_type in NEEDS_EXPLICIT_MASK
        model.register_forward_pre_hook(self._arguments, with_kwargs=True)
        head = model.get_output_embeddings()  # type: ignore[operator]
        if isinstance(head, nn.Module):
            head.register_forward_pre_hook(self._select)
        model.register_forward_hook(self._logits)

    def _arguments(self, model: nn.Module, args: tuple[Any, ...], _: object) -> tuple[Any, dict[str, Any]]:
        inputs = args[0] if isinstance(args[0], PackedInputs) else PackedInputs(args[0])
        self._logit_indices = inputs.logit_indices
        kwargs = {"input_ids": inputs.tokens, "use_cache": False}
        if inputs.positions is not None and self._takes_positions:
            kwargs["position_ids"] = inputs.positions
            if self._needs_mask:
                embeddings = model.get_input_embeddings()  # type: ignore[operator]
                kwargs["attention_mask"] = _document_mask(inputs.positions, embeddings.weight.dtype)
        return (), kwargs

    def _select(self, _head: nn.Module, args: tuple[Any, ...]) -> tuple[Any, ...]:
        return args if self._logit_indices is None else (_at(self._logit_indices, args[0]), *args[1:])

    def _logits(self, _model: nn.Module, _args: object, output: Any) -> Tensor:
        logits: Tensor = output.logits
        indices, self._logit_indices = self._logit_indices, None
        return _at(indices, logits) if indices is not None and logits.dim() == 3 else logits


def _document_mask(positions_BT: Tensor, dtype: torch.dtype) -> Tensor:
    """Return an additive causal attention mask (rows, 1, length, length) that keeps documents separate."""
    document_BT = (positions_BT == 0).cumsum(1)
    seen_BTT = (document_BT[:, :, None] == document_BT[:, None, :]).tril()
    hidden = torch.zeros_like(seen_BTT, dtype=dtype).masked_fill(~seen_BTT, torch.finfo(dtype).min)
    return hidden[:, None]


def _at(indices: Tensor, values_BTN: Tensor) -> Tensor:
    return values_BTN.flatten(0, 1)[indices]
