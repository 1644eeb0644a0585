"""Trains single rows of a frozen model's embeddings and output head, alongside its adapters.

A trained row is the frozen one plus a delta that starts at zero, so members agree on it whatever their base precision.
peft's trainable tokens compute the same function, and exports use their format. Their layers are not used here,
because they copy the whole matrix in every pass and compute its whole gradient.
"""

import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from gossamer.training.models.definition.host_tables import is_lookup
from gossamer.training.models.definition.pretrained_config import PretrainedError

SUFFIX = ".token_deltas.weight"
"""Follows a layer's path in the name of its deltas."""

SCALE = 2.0
"""Multiplies the deltas, as the default ``alpha`` / ``rank`` multiplies the adapters whose learning rate they share."""


class TokenDeltas(nn.Embedding):
    """Row i of ``weight`` belongs to the token ``ids[i]``. Optimizers treat it as any other embedding."""

    index: Tensor
    slots: Tensor
    """The row of each token of the vocabulary, or -1."""
    is_on = True
    half_weights: tuple[Tensor] | None = None
    """A copy of ``weight`` in 16 bits, which ``training.models.forward.half_adapters`` gives to those of the head."""

    def __init__(self, ids: Sequence[int], like: Tensor) -> None:
        zeros = torch.zeros(len(ids), like.shape[1], device=like.device)
        super().__init__(len(ids), like.shape[1], _weight=zeros)
        self.ids = list(ids)
        self.register_buffer("index", torch.tensor(ids, device=like.device), persistent=False)
        slots = torch.full((len(like),), -1, device="cpu")
        slots[self.ids] = torch.arange(len(ids), device="cpu")
        self.register_buffer("slots", slots.to(like.device), persistent=False)


def supports_deltas(model: Any) -> bool:
    """Return whether the embeddings are a lookup, possibly scaled, and the head is a plain linear layer."""
    return is_lookup(model.get_input_embeddings()) and type(model.get_output_embeddings()) is nn.Linear


def add_deltas(model: Any, ids: Sequence[int]) -> None:
    """Make the rows ``ids`` trainable in ``model``, which may be on ``meta``. Raises PretrainedError."""
    if not supports_deltas(model):
        raise PretrainedError(
            f"single tokens of {type(model).__name__} cannot be trained",
            why="its embeddings or its output head are not plain layers",
            fix=[
                "remove train_tokens and train_rows from [model.lora] in the run spec",
                "or train without LoRA",
            ],
        )
    if max(ids) >= (rows := trainable_rows(model)):
        raise PretrainedError(
            f"the run trains the token {max(ids):,}, but the model has only {rows:,}",
            why="its spec was written for another model",
            fix="remove model.lora.train_rows from the run spec",
        )
    embeddings, head = model.get_input_embeddings(), model.get_output_embeddings()
    for layer, forward in ((embeddings, _embed), (head, _project)):
        layer.token_deltas = TokenDeltas(ids, layer.weight)
        # Unlike a wrapper or a hook, a subclass keeps the parameters' names and survives copies of the modules.
        layer.__class__ = _subclass(layer.__class__, forward)
    if _is_tied(model):
        head.token_deltas.weight = embeddings.token_deltas.weight


def trainable_rows(model: Any) -> int:
    """Return the number of tokens that have both an embedding and a row of the head."""
    return min(len(model.get_input_embeddings().weight), len(model.get_output_embeddings().weight))


def values_per_token(model: Any) -> int:
    layers = [model.get_input_embeddings(), *([] if _is_tied(model) else [model.get_output_embeddings()])]
    return sum(layer.weight.shape[1] for layer in layers)


def trained_rows(model: Any) -> dict[str, list[int]]:
    """Return the trained token ids by the path of their layer. A tied head is left out."""
    paths = [name.removesuffix(SUFFIX) for name, _ in model.named_parameters() if name.endswith(SUFFIX)]
    return {path: model.get_submodule(path).token_deltas.ids for path in paths}


def mergers(model: Any, trained: Mapping[str, Tensor]) -> Iterator[tuple[str, Callable[..., Tensor]]]:
    """Yield each changed weight's name, and a function that adds its deltas. Tied weights share the function."""
    update = None
    for path, layer in model.named_modules():
        if hasattr(layer, "token_deltas"):
            if update is None or not _is_tied(model):
                update = functools.partial(_merged, layer.token_deltas.ids, trained[path + SUFFIX])
            yield f"{path}.weight", update


def add_to_logits(logits: Tensor, hidden: Tensor, index: Tensor, deltas: Tensor) -> Tensor:
    """Add what ``deltas`` contribute to the frozen head's ``logits``, in place."""
    return logits.index_add_(-1, index, F.linear(SCALE * hidden.to(deltas.dtype), deltas).to(logits.dtype))


def _is_tied(model: Any) -> bool:
    shares_weight = model.get_input_embeddings().weight is model.get_output_embeddings().weight
    return shares_weight or bool(getattr(model.config, "tie_word_embeddings", False))


@functools.cache
def _subclass(base: Any, adjust: Callable[[Any, Tensor, Tensor], Tensor]) -> type:
    def forward(layer: Any, inputs: Tensor) -> Tensor:
        frozen: Tensor = base.forward(layer, inputs)
        return adjust(layer, inputs, frozen) if layer.token_deltas.is_on else frozen

    return type(base.__name__, (base,), {"forward": forward})


def _embed(layer: Any, tokens: Tensor, frozen: Tensor) -> Tensor:
    slots = layer.token_deltas.slots[tokens]
    added: Tensor = (
        F.embedding(slots.clamp(min=0), layer.token_deltas.weight) * (SCALE * (slots >= 0))[..., None]
    )
    return frozen + (added * getattr(layer, "embed_scale", 1.0)).to(frozen.dtype)


def _project(layer: Any, hidden: Tensor, frozen: Tensor) -> Tensor:
    deltas = layer.token_deltas
    return add_to_logits(frozen, hidden, deltas.index, (deltas.half_weights or (deltas.weight,))[0])


def _merged(ids: Sequence[int], deltas: Tensor, base: Tensor, rows: slice = slice(None)) -> Tensor:
    """``base`` holds these ``rows`` of the weight."""
    index = torch.tensor(ids) - (rows.start or 0)
    inside = (index >= 0) & (index < len(base))
    return base.index_add(0, index[inside], deltas.detach().cpu().float()[inside], alpha=SCALE)
