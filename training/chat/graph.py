"""Records a pass over one token of each row as a CUDA graph, which the host launches with a single call.

Shape suffixes: B rows, T tokens, V vocabulary.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

import structlog
import torch
from torch import Tensor

from gossamer.training.data.batches.windows import uploaded
from gossamer.training.devices import agreement, graphs
from gossamer.training.models.definition.host_tables import given_rows, host_tables, rows_of
from gossamer.training.models.formats.frozen_linear import rounds_inputs
from gossamer.training.models.huggingface import libraries
from gossamer.training.models.streaming.loading import stream_of

PROBE_TOKENS = 8

log = structlog.get_logger()

type Forward = Callable[[Tensor, Any], tuple[Tensor, Any]]
"""Maps tokens (B, T) and a cache to the next logits (B, V) and the cache."""

type Twin = tuple[Any, Forward]

_verdicts: dict[tuple[object, ...], bool] = {}
"""Whether the graphs of a kind of model, with a number of rows, have passed their self-test."""


def allow_graphs(model: Any, fast_paths: bool, memory_bytes_max: int = 0) -> None:
    """Apply the node's settings of these names to ``model`` and to its later copies."""
    model.graph_memory = (memory_bytes_max or 1 << 60) if fast_paths else 0


def suits_graph(model: Any, device: torch.device) -> bool:
    """Streamed layers move, and recurrent or compressed states are not kept in place."""
    is_streamed = (stream := stream_of(model)) is not None and stream.streamed
    if device.type in graphs.DEVICES and vars(model).get("graph_memory") and not is_streamed:
        with suppress(AttributeError, KeyError):  # transformers has no such cache for the model.
            kinds = {type(each).__name__ for each in libraries()[0].StaticCache(model.config, 1).layers}
            return kinds <= {"StaticLayer", "StaticSlidingWindowLayer", "DummyLayer"}
    return False


class PassGraph:
    """Its ``cache`` has room for ``capacity`` tokens, and also serves plain passes."""

    def __init__(self, model: Any, forward: Forward, tokens_B1: Tensor, capacity: int) -> None:
        library = libraries()[0]
        self.capacity, self.cache = capacity, library.StaticCache(model.config, capacity)
        # A sliding layer counts its tokens on the host. The mask applies the window anyway.
        self.cache.layers = [
            library.StaticLayer(capacity) if getattr(each, "is_sliding", False) else each
            for each in self.cache.layers
        ]
        self._model, self._forward, self._tokens_B1 = model, forward, tokens_B1
        self._tables = host_tables(model)
        self._rows = [each.to(tokens_B1.device) for each in rows_of(self._tables, tokens_B1.cpu())]
        self._parameters = list(model.parameters())
        self._addresses = [each.data_ptr() for each in self._parameters]

    @classmethod
    def of(
        cls,
        model: Any,
        forward: Forward,
        tokens_B1: Tensor,
        capacity: int,
        perturbed: Callable[[], Twin | None],
    ) -> PassGraph | None:
        """Return a graph with an empty cache, or None if it cannot be trusted. Running out of memory is raised.

        The self-test uses ``perturbed``, a copy of the model with random adapters, if it has any.
        """
        dtypes = frozenset(each.dtype for each in model.parameters())
        are_off = any(getattr(each, "disable_adapters", None) is True for each in model.modules())
        kind = model.config.to_json_string(), dtypes, tokens_B1.device, len(tokens_B1), are_off
        if (verdict := _verdicts.get(kind)) is False:
            return None

        def attempt() -> str | None:
            twin = None if verdict else perturbed()
            if twin and (reason := cls(*twin, tokens_B1.clone(), capacity)._recorded()._disagreement()):
                return reason
            graph._recorded()
            return None if verdict or twin else graph._disagreement()

        with torch.inference_mode(False), torch.no_grad():  # Inference mode would hide operators.
            graph = cls(model, forward, tokens_B1.clone(), capacity)
            reason, is_fault = graphs.failure_of(attempt)
            graph.cache.reset()
        if reason:
            report = log.warning if is_fault else log.info
            report("this model generates text without a CUDA graph, which is slower", reason=reason)
        _verdicts[kind] = not reason
        return None if reason else graph

    def next_logits(self, tokens_B1: Tensor) -> Tensor:
        """The tokens are on the host. The result is valid until the next pass."""
        given = [tokens_B1, *rows_of(self._tables, tokens_B1)]
        for buffer, values in zip([self._tokens_B1, *self._rows], given, strict=True):
            buffer.copy_(uploaded(values, buffer.device))
        is_in_place = self._addresses == [
            each.data_ptr() for each in self._parameters
        ]  # Not streamed or converted.
        return self._replay() if is_in_place else self._pass()

    def _pass(self) -> Tensor:
        with given_rows(self._tables, self._tokens_B1, self._rows):
            return self._forward(self._tokens_B1, self.cache)[0]

    def _recorded(self) -> PassGraph:
        device = self._tokens_B1.device
        self._pass()  # This allocates the cache.
        graphs.rehearsed(self._pass, device)
        self._replay = graphs.recorded(self._pass, device, graphs.new_pool())
        return self

    def _disagreement(self) -> str | None:
        """Compare a later position than the recorded one with a plain pass on this cache, and on none."""
        rows, weight = len(self._tokens_B1), self._model.get_input_embeddings().weight
        tokens_BT = torch.arange(rows * PROBE_TOKENS, device=weight.device).view(rows, -1) * 7 % len(weight)

        def ending_with(last_pass: Callable[[Tensor], Tensor]) -> list[Tensor]:
            self.cache.reset()
            self._forward(tokens_BT[:, :-1], self.cache)
            return [last_pass(tokens_BT[:, -1:]).clone()]

        logits = ending_with(lambda tokens_B1: self.next_logits(tokens_B1.cpu()))
        dtype, slack = agreement.for_model(weight.dtype, rounds_inputs(self._model))
        cached = partial(ending_with, lambda tokens_B1: self._forward(tokens_B1, self.cache)[0])
        return agreement.disagreement(lambda: logits, cached, weight.dtype) or agreement.disagreement(
            lambda: logits, lambda: self._forward(tokens_BT, None)[:1], dtype, slack=slack
        )
