"""What a causal language model of transformers is shown, and what it answers, as one argument and one tensor.

Owns the way between a task's batches and the calling convention of transformers: documents that share a row are kept
apart, no cache is made, and the output head, whose matrix product is a third of a small model's work, is asked only
where something is learned.

Relies on: transformers lets no token see one of another document where positions do not go on by one and neither a mask
nor a cache is given, but for the architectures in ``ASKS_FOR_MASK``. The few that take no positions, such as Bloom and
Mamba, see a row as one text. What a model does behind its output head, such as capping logits, it does element by
element.
"""

from __future__ import annotations

import inspect
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor, nn

ASKS_FOR_MASK = {"biogpt", "falcon", "opt", "xglm"}
"""Types of models that take positions for places alone."""


class PackedInputs(NamedTuple):
    """Rows of tokens that may hold several documents each."""

    tokens: Tensor
    """(rows, length)."""
    positions: Tensor | None = None
    """The same shape, from 0 again at each document; None: one document a row."""
    places: Tensor | None = None
    """Those of the flattened rows whose logits are wanted, (n,); None: all."""


def take_packed_inputs(model: nn.Module) -> None:
    """Let ``model``, one of transformers, take a PackedInputs or tokens alone, and give logits and nothing else:
    (rows, length, vocabulary), or (n, vocabulary) for n places."""
    # Hooks and no module around it: parameters keep the names that transformers knows them by.
    _Convention(model)


class _Convention:
    def __init__(self, model: nn.Module) -> None:
        self._places: Tensor | None = None
        self._knows_positions = "position_ids" in inspect.signature(model.forward).parameters
        self._asks_for_mask = cast(Any, model).config.model_type in ASKS_FOR_MASK
        model.register_forward_pre_hook(self._arguments, with_kwargs=True)
        head = model.get_output_embeddings()  # type: ignore[operator]
        if isinstance(head, nn.Module):
            head.register_forward_pre_hook(self._select)
        model.register_forward_hook(self._logits)

    def _arguments(self, model: nn.Module, args: tuple[Any, ...], _: object) -> tuple[Any, dict[str, Any]]:
        inputs = args[0] if isinstance(args[0], PackedInputs) else PackedInputs(args[0])
        self._places = inputs.places
        given = {"input_ids": inputs.tokens, "use_cache": False}
        if inputs.positions is not None and self._knows_positions:
            given["position_ids"] = inputs.positions
            if self._asks_for_mask:
                embeddings = model.get_input_embeddings()  # type: ignore[operator]
                given["attention_mask"] = _documents_apart(inputs.positions, embeddings.weight.dtype)
        return (), given

    def _select(self, _head: nn.Module, args: tuple[Any, ...]) -> tuple[Any, ...]:
        return args if self._places is None else (_at(self._places, args[0]), *args[1:])

    def _logits(self, _model: nn.Module, _args: object, output: Any) -> Tensor:
        logits: Tensor = output.logits
        places, self._places = self._places, None
        return _at(places, logits) if places is not None and logits.dim() == 3 else logits


def _documents_apart(positions_BT: Tensor, dtype: torch.dtype) -> Tensor:
    """What is added to attention, (rows, 1, length, length), so that tokens see those before them in their document."""
    document_BT = (positions_BT == 0).cumsum(1)
    seen_BTT = (document_BT[:, :, None] == document_BT[:, None, :]).tril()
    hidden = torch.zeros_like(seen_BTT, dtype=dtype).masked_fill(~seen_BTT, torch.finfo(dtype).min)
    return hidden[:, None]


def _at(places: Tensor, values_BTN: Tensor) -> Tensor:
    return values_BTN.flatten(0, 1)[places]
