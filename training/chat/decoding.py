"""Computes next-token logits with a key-value cache, on a model that can share memory with one in training."""

import copy
import inspect
from collections import OrderedDict
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from gossamer.training.models.adapters import lora
from gossamer.training.models.streaming.loading import stream_of

_CACHE_ARGUMENTS = ("cache", "past_key_values", "cache_params", "state")
"""The name under which models take and return their cache, then the earlier ones of attention, Mamba and RWKV."""


def with_weights(model: nn.Module, weights: Mapping[str, Tensor]) -> nn.Module:
    """Return a copy of ``model`` that uses ``weights`` and shares all other tensors with it.

    The copy has none of the hooks of training, so it has transformers' own interface and can run on another
    thread while ``model`` trains. Parameters that ``weights`` lacks are shared, and change if ``model``'s do.
    """
    replacements = {
        id(parameter): nn.Parameter(weights[name].detach().to(parameter.device), requires_grad=False)
        for name, parameter in model.named_parameters()
        if name in weights
    }
    result = _copy_modules(model, replacements)
    if (stream := stream_of(model)) is not None:
        stream.serve_copy(result)
    return result


def without_adapters(model: nn.Module) -> nn.Module:
    """Return a copy like that of ``with_weights``, which computes the frozen base model."""
    result = with_weights(model, {})
    lora.turn_off(result)
    return result


def for_cpu_weights(model: nn.Module) -> nn.Module:
    """Return a copy of ``model`` on the CPU, whose trained parameters are placeholders for ``with_weights``."""
    replacements = {
        id(each): nn.Parameter(torch.empty(0) if each.requires_grad else each.cpu(), requires_grad=False)
        for each in model.parameters()
    }
    return _copy_modules(model, replacements).cpu()


def _copy_modules(module: nn.Module, replacements: Mapping[int, nn.Parameter]) -> nn.Module:
    result = copy.copy(module)
    vars(result).pop("forward", None)  # Activation checkpointing and streaming bind this to the original.
    vars(result).update(
        _parameters={name: replacements.get(id(own), own) for name, own in module._parameters.items()},
        _buffers=dict(module._buffers),
        _modules={
            name: None if child is None else _copy_modules(child, replacements)
            for name, child in module._modules.items()
        },
        _forward_pre_hooks=OrderedDict(),
        _forward_hooks=OrderedDict(),
    )
    return result


class _CachedModel:
    def __init__(self, model: Any) -> None:
        self._model = model
        self._device = model.get_input_embeddings().weight.device
        arguments = inspect.signature(model.forward).parameters
        self._cache_argument = next((name for name in _CACHE_ARGUMENTS if name in arguments), "")
        self._options = {"logits_to_keep": 1} if "logits_to_keep" in arguments else {}

    @torch.inference_mode()
    def __call__(self, rows: Sequence[Sequence[int]], cache: Any) -> tuple[Tensor, Any]:
        """Return the logits (rows, V) after the last token of each row, and the new cache."""
        output = self._model(
            input_ids=torch.tensor(rows, device=self._device),
            use_cache=bool(self._cache_argument),
            **({} if cache is None else {self._cache_argument: cache}),
            **self._options,
        )
        return output.logits[:, -1].float(), output.get(self._cache_argument)


class BatchDecoder:
    """Extends several sequences of equal length."""

    def __init__(self, model: Any) -> None:
        self._model = _CachedModel(model)
        self._cache: Any = None
        self._rows: list[list[int]] = []
        self._kept: list[int] = []
        """The rows that are still wanted. Some caches cannot drop the others."""

    def advance(self, tokens: Sequence[list[int]]) -> Tensor:
        """Append equally many ``tokens`` to each sequence, and return the fp32 logits (sequences, V) of the next."""
        if not self._rows:
            self._rows, self._kept = [[] for _ in tokens], list(range(len(tokens)))
        added = dict(zip(self._kept, tokens, strict=True))
        new = [added.get(number, tokens[0]) for number in range(len(self._rows))]
        for row, more in zip(self._rows, new, strict=True):
            row += more
        logits_BV, self._cache = self._model(self._rows if self._cache is None else new, self._cache)
        return logits_BV[self._kept]

    @torch.inference_mode()
    def keep(self, sequences: Sequence[int]) -> None:
        self._kept = [self._kept[number] for number in sequences]
        if len(self._kept) < len(self._rows) and _holds_every_position(self._cache):
            self._cache.reorder_cache(torch.tensor(self._kept))
            self._rows, self._kept = [self._rows[row] for row in self._kept], list(range(len(self._kept)))


class Decoder:
    """Runs a transformers causal language model on only those tokens that its cache does not cover yet."""

    def __init__(self, model: Any) -> None:
        self._model = _CachedModel(model)
        # Phi switches to other position embeddings beyond this length, which invalidates the cache.
        self._short_context = getattr(model.config, "original_max_position_embeddings", None) or 0
        self._cache: Any = None
        self._cached: list[int] = []

    @torch.inference_mode()
    def next_logits(self, tokens: Sequence[int]) -> Tensor:
        """Return the fp32 CPU logits of the token that follows ``tokens``."""
        cache, start = self._take_cache(tokens)
        logits_1V, self._cache = self._model([tokens[start:]], cache)
        self._cached = list(tokens)
        return logits_1V[0].cpu()

    def _take_cache(self, tokens: Sequence[int]) -> tuple[Any, int]:
        """Return the reusable cache and its length, and forget it, so an interrupted pass leaves none half written."""
        cache, self._cache = self._cache, None
        pairs = zip(self._cached, tokens[:-1], strict=False)
        shared = next(
            (index for index, (old, new) in enumerate(pairs) if old != new),
            min(len(self._cached), len(tokens) - 1),
        )
        is_short = len(self._cached) <= self._short_context
        if cache is None or not shared or is_short != (len(tokens) <= self._short_context):
            return None, 0
        if shared == len(self._cached) == len(tokens) - 1:
            return cache, shared
        if not _holds_every_position(cache):
            return None, 0
        if shared < len(self._cached):
            cache.crop(shared - len(self._cached))
        return cache, shared


def _holds_every_position(cache: Any) -> bool:
    """Return whether ``cache`` can be rewound. Sliding windows and recurrent states cannot."""
    return {type(layer).__name__ for layer in getattr(cache, "layers", ())} == {"DynamicLayer"}
