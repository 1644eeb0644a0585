"""Computes next-token logits with a key-value cache, on a model that can share memory with one in training."""

import copy
import inspect
from collections import OrderedDict
from collections.abc import Collection, Mapping
from functools import partial
from itertools import islice
from typing import Any

import numpy as np
import structlog
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from gossamer.training.chat.graph import PassGraph, Twin, allow_graphs, suits_graph
from gossamer.training.data.batches.windows import on_device
from gossamer.training.devices.allocator import spare_memory
from gossamer.training.devices.graphs import release_graphs
from gossamer.training.models.adapters import lora
from gossamer.training.models.adapters.random_adapters import random_adapters
from gossamer.training.models.streaming.loading import stream_of

type Tokens = NDArray[np.int64]

GRAPH_PASSES_MIN, GRAPH_PASSES_MAX = 16, 1024
"""Fewer would not repay the recording. Every pass reads the whole cache, so a longer text gets a new one."""
PLAIN_ROWS, ROWS_MULTIPLE, ROWS_MAX = 40, 8, 256
MEMORY_SHARE = 0.75
"""The rest of the free memory is for the evaluations and merges between two passes."""
LOGITS_COPIES = 8
PERTURBED_ADAPTERS = 16
"""A graph is tested with random values in this many adapters, which are those of about two layers."""
CHECKED_ROWS = 2
MOVED_MAX, ROUNDED_MOVED_MAX = 0.01, 0.5
"""The probability that a cache may move to other tokens, in fp32 and otherwise."""

_CACHE_ARGUMENTS = ("cache", "past_key_values", "cache_params", "state")
"""The name under which models take and return their cache, then the earlier ones of attention, Mamba and RWKV."""

_cache_verdicts: dict[tuple[object, ...], bool] = {}

log = structlog.get_logger()


def with_weights(model: nn.Module, weights: Mapping[str, Tensor], is_original: bool = False) -> nn.Module:
    """Return a copy of ``model`` that uses ``weights`` and shares all other tensors with it.

    The copy has none of the hooks of training, so it has transformers' own interface and can run on another
    thread while ``model`` trains. Parameters that ``weights`` lacks are shared, and change if ``model``'s do.
    With ``is_original``, it reads the weights of a rounded base from their files, in every pass.
    """
    replacements = {
        id(parameter): nn.Parameter(weights[name].detach().to(parameter.device), requires_grad=False)
        for name, parameter in model.named_parameters()
        if name in weights
    }
    result = copy_modules(model, replacements)
    if (stream := stream_of(model)) is not None:
        stream.serve_copy(result)
        if is_original:
            stream.reader.give_originals(result)
            allow_graphs(result, False)
    return result


def without_adapters(model: nn.Module, is_original: bool = False) -> nn.Module:
    """Return a copy like that of ``with_weights``, which computes the frozen base model."""
    result = with_weights(model, {}, is_original)
    lora.turn_off(result)
    return result


def for_cpu_weights(model: nn.Module) -> nn.Module:
    """Return a copy of ``model`` on the CPU, whose trained parameters are placeholders for ``with_weights``."""
    replacements = {
        id(each): nn.Parameter(torch.empty(0) if each.requires_grad else each.cpu(), requires_grad=False)
        for each in model.parameters()
    }
    return copy_modules(model, replacements).cpu()


def copy_modules(module: nn.Module, replacements: Mapping[int, nn.Parameter]) -> nn.Module:
    """``replacements`` are found by the ids of the original parameters."""
    result = copy.copy(module)
    vars(result).pop("forward", None)  # Activation checkpointing and streaming bind this to the original.
    vars(result).update(
        _parameters={name: replacements.get(id(own), own) for name, own in module._parameters.items()},
        _buffers=dict(module._buffers),
        _modules={
            name: None if child is None else copy_modules(child, replacements)
            for name, child in module._modules.items()
        },
        _forward_pre_hooks=OrderedDict(),
        _forward_hooks=OrderedDict(),
    )
    return result


class Decoder:
    """Runs a causal language model on only those tokens that its cache does not cover yet."""

    def __init__(self, model: Any) -> None:
        self.model, self.device = model, next(model.parameters()).device
        self._forward = partial(_forward, model, inspect.signature(model.forward).parameters)
        # Phi switches to other position embeddings beyond this length, which invalidates the cache.
        config = getattr(model, "config", None)
        self._short_context = getattr(config, "original_max_position_embeddings", None) or 0
        self._graph: PassGraph | None = None
        self._cache: Any = None
        self._cached_BT: Tokens = np.zeros((0, 0), np.int64)

    @torch.inference_mode()
    def next_logits(self, tokens_BT: Tokens, length_max: int = 0) -> Tensor:
        """Return the fp32 logits (B, V) that follow ``tokens_BT``, whose values must not change afterwards.

        If later calls may extend the rows to ``length_max``, a GPU prepares a graph. Call ``release`` after them.
        """
        (cache, start), length = self._take_cache(tokens_BT), tokens_BT.shape[1]
        new_BT = tokens_BT[:, start:].copy()
        if not start:
            self._graph = None
            release_graphs(self.device)
            if length_max - length >= GRAPH_PASSES_MIN and suits_graph(self.model, self.device):
                capacity = min(length_max, length + GRAPH_PASSES_MAX)
                first_B1 = on_device(new_BT[:, :1].copy(), self.device)
                self._graph = PassGraph.of(self.model, self._forward, first_B1, capacity, self._perturbed)
                cache = self._graph.cache if self._graph else None
        if start and self._graph:
            logits_BV = self._graph.next_logits(torch.from_numpy(new_BT))
        else:
            logits_BV, cache = self._forward(on_device(new_BT, self.device), cache, start)
            if start and not self._cache_agrees(logits_BV, tokens_BT):
                return self.next_logits(tokens_BT)
        self._cache, self._cached_BT = cache, tokens_BT
        return logits_BV

    @torch.inference_mode()
    def keep(self, rows: list[int]) -> bool:
        """Drop all other rows and return True, if the cache can do that."""
        if can_drop := _holds_every_position(self._cache):
            self._cache.reorder_cache(on_device(np.array(rows), self.device))
            self._cached_BT = self._cached_BT[rows]
        return can_drop

    def release(self) -> None:
        """Free a graph and its cache. Any other cache stays, for the next turn of a chat."""
        if self._graph:
            self._graph = self._cache = None

    @torch.inference_mode()
    def rows_in_memory(self, length: int) -> int:
        """Return how many texts of ``length`` to write at once. A graph's pass takes little longer for many."""
        if not suits_graph(self.model, self.device):
            return PLAIN_ROWS
        release_graphs(self.device)
        logits_1V, cache = self._forward(torch.zeros(1, 1, dtype=torch.long, device=self.device), None)
        token_bytes = sum(
            each.keys.nbytes + each.values.nbytes for each in cache.layers if each.keys is not None
        )
        free = spare_memory(self.device, self.model.graph_memory)
        rows = MEMORY_SHARE * free / (length * token_bytes + LOGITS_COPIES * logits_1V.nbytes)
        return max(ROWS_MULTIPLE, min(int(rows) // ROWS_MULTIPLE * ROWS_MULTIPLE, ROWS_MAX))

    def _kind(self, rows: int) -> tuple[object, ...]:
        return type(self.model), self.device, rows > 1

    def _cache_agrees(self, logits_BV: Tensor, tokens_BT: Tokens) -> bool:
        """Compare the first cached pass of one text, and that of a batch, with a plain pass."""
        if (kind := self._kind(len(tokens_BT))) in _cache_verdicts or not logits_BV.isfinite().all():
            return True
        plain_BV, _ = self._forward(on_device(tokens_BT[-CHECKED_ROWS:].copy(), self.device), None)
        distance = float((logits_BV[-CHECKED_ROWS:].softmax(1) - plain_BV.softmax(1)).abs().sum(1).max()) / 2
        is_exact = all(each.dtype == torch.float32 for each in self.model.parameters())
        _cache_verdicts[kind] = distance <= (MOVED_MAX if is_exact else ROUNDED_MOVED_MAX)
        if not _cache_verdicts[kind]:
            log.warning(
                "this model's cache gives wrong results, so it writes without one, which is much slower",
                why=f"the cache moves {distance:.0%} of the probability to other tokens",
                fix="update transformers",
            )
        return _cache_verdicts[kind]

    def _perturbed(self) -> Twin | None:
        """Adapters begin at zero. They are changed in a copy, because other threads may be reading them."""
        weights = dict(islice(random_adapters(self.model), PERTURBED_ADAPTERS))
        return ((twin := with_weights(self.model, weights)), Decoder(twin)._forward) if weights else None

    def _take_cache(self, tokens_BT: Tokens) -> tuple[Any, int]:
        """Return the reusable cache and its length, and forget it, so an interrupted pass leaves none half written."""
        cache, self._cache = self._cache, None
        (rows, cached), length = self._cached_BT.shape, tokens_BT.shape[1]
        is_full = self._graph is not None and length > self._graph.capacity
        has_switched = (cached <= self._short_context) != (length <= self._short_context)
        is_wrong = not _cache_verdicts.get(self._kind(rows), True)
        if cache is None or rows != len(tokens_BT) or is_full or has_switched or is_wrong:
            return None, 0
        common = min(cached, length - 1)
        differs_T = (self._cached_BT[:, :common] != tokens_BT[:, :common]).any(0)
        shared = int(np.append(differs_T, True).argmax())
        if shared == cached == length - 1:
            return cache, shared
        if not (shared and _holds_every_position(cache)):
            return None, 0
        if shared < cached:
            cache.crop(shared - cached)
        return cache, shared


def _forward(
    model: Any, arguments: Collection[str], tokens_BT: Tensor, cache: Any, start: int | None = None
) -> tuple[Tensor, Any]:
    """Some models count positions from 0 in every pass unless they are told the ``start``. A graph's cache has it."""
    if "input_ids" not in arguments:  # The built-in GPT.
        return model(tokens_BT)[:, -1].float(), None
    name = next((each for each in _CACHE_ARGUMENTS if each in arguments), "")
    options: dict[str, Any] = {"logits_to_keep": 1} if "logits_to_keep" in arguments else {}
    if start and "position_ids" in arguments:
        rows, length = tokens_BT.shape
        options["position_ids"] = torch.arange(start, start + length, device=tokens_BT.device).repeat(rows, 1)
    output = model(
        input_ids=tokens_BT, use_cache=bool(name), **options, **({} if cache is None else {name: cache})
    )
    return output.logits[:, -1].float(), output.get(name)


def _holds_every_position(cache: Any) -> bool:
    """Return whether ``cache`` can be rewound. Sliding windows and recurrent states cannot."""
    return {type(layer).__name__ for layer in getattr(cache, "layers", ())} == {"DynamicLayer"}
