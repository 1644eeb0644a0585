"""Records a pass over one token of each row as a CUDA graph, which the host launches with a single call.

No other thread may wait for the whole GPU during a recording. Shape suffixes: B rows, T tokens, V vocabulary.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from typing import Any

import structlog
import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from gossamer.training.devices import agreement
from gossamer.training.models.formats.frozen_linear import rounds_inputs
from gossamer.training.models.huggingface import libraries
from gossamer.training.models.streaming.loading import stream_of

DEVICES = ("cuda",)
PROBE_TOKENS = 8
DEPTH_SLACK, ROUNDED_INPUTS_SLACK = 3.0, 10.0

log, aten = structlog.get_logger(), torch.ops.aten

type Forward = Callable[[Tensor, Any], tuple[Tensor, Any]]
"""Maps tokens (B, T) and a cache to the next logits (B, V) and the cache."""

_verdicts: dict[tuple[object, ...], bool] = {}
"""Whether the graphs of a kind of model, with a number of rows, have passed their self-test."""


def allow_graphs(model: Any, fast_paths: bool, memory_bytes_max: int = 0) -> None:
    """Apply the node's settings of these names to ``model`` and to its later copies."""
    model.graph_memory = (memory_bytes_max or 1 << 60) if fast_paths else 0


def suits_graph(model: Any, device: torch.device) -> bool:
    """Streamed layers move, and recurrent or compressed states are not kept in place."""
    is_streamed = (stream := stream_of(model)) is not None and stream.streamed
    if device.type in DEVICES and vars(model).get("graph_memory") and not is_streamed:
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
        self._parameters = list(model.parameters())
        self._addresses = [each.data_ptr() for each in self._parameters]

    @classmethod
    def of(cls, model: Any, forward: Forward, tokens_B1: Tensor, capacity: int) -> PassGraph | None:
        """Return a graph with an empty cache, or None if it cannot be trusted. Running out of memory is raised."""
        dtypes = frozenset(each.dtype for each in model.parameters())
        kind = model.config.to_json_string(), dtypes, tokens_B1.device, len(tokens_B1)
        if (verdict := _verdicts.get(kind)) is False:
            return None
        with torch.inference_mode(False), torch.no_grad():  # Inference mode would hide operators.
            graph = cls(model, forward, tokens_B1.clone(), capacity)
            try:
                reason = graph._record() or (None if verdict else graph._disagreement())
            except Exception as error:  # A kernel that cannot be recorded can raise anything.
                reason = agreement.reason_of(error)
            graph.cache.reset()
        if reason:
            log.info("this model generates text without a CUDA graph, which is slower", reason=reason)
        _verdicts[kind] = not reason
        return None if reason else graph

    def next_logits(self, tokens_B1: Tensor) -> Tensor:
        """The result is valid until the next pass."""
        if self._addresses != [each.data_ptr() for each in self._parameters]:  # Streamed, or converted.
            return self._forward(tokens_B1, self.cache)[0]
        self._tokens_B1.copy_(tokens_B1)
        return self._replay()

    def _record(self) -> str | None:
        forward = partial(self._forward, self._tokens_B1, self.cache)
        forward()  # This allocates the cache, and tunes kernels.
        with HostUses(self._tokens_B1.device) as uses:  # A failed recording may leave PyTorch's state broken.
            forward()
        if uses.operators:
            return f"it needs the host for {uses.operators[0]}"
        self._replay = recorded(lambda: forward()[0], self._tokens_B1.device)
        return None

    def _disagreement(self) -> str | None:
        """Compare a later position than the recorded one with a plain pass on this cache, and on none."""
        rows, weight = len(self._tokens_B1), self._model.get_input_embeddings().weight
        tokens_BT = torch.arange(rows * PROBE_TOKENS, device=weight.device).view(rows, -1) * 7 % len(weight)

        def ending_with(last_pass: Callable[[Tensor], Tensor]) -> list[Tensor]:
            self.cache.reset()
            self._forward(tokens_BT[:, :-1], self.cache)
            return [last_pass(tokens_BT[:, -1:]).clone()]

        logits, is_rounded = ending_with(self.next_logits), rounds_inputs(self._model)
        cached = partial(ending_with, lambda tokens_B1: self._forward(tokens_B1, self.cache)[0])
        return agreement.disagreement(lambda: logits, cached, weight.dtype) or agreement.disagreement(
            lambda: logits,
            lambda: self._forward(tokens_BT, None)[:1],
            torch.bfloat16 if is_rounded else weight.dtype,
            slack=ROUNDED_INPUTS_SLACK if is_rounded else DEPTH_SLACK,
        )


def recorded(work: Callable[[], Tensor], device: torch.device) -> Callable[[], Tensor]:
    graph, stream = torch.cuda.CUDAGraph(), _side_stream(device)
    torch.cuda.synchronize(device)
    with torch.cuda.stream(stream):  # This restores the stream even if the recording fails.
        work()  # The libraries prepare for each stream at its first use.
        with torch.cuda.graph(graph, stream=stream, capture_error_mode="thread_local"):
            result = work()
    return lambda: graph.replay() or result  # type: ignore[func-returns-value]


@cache
def _side_stream(device: torch.device) -> torch.cuda.Stream:
    return torch.cuda.Stream(device)  # type: ignore[no-untyped-call]


class HostUses(TorchDispatchMode):
    """Lists the ``operators`` of this thread that read values from ``device``, or send some to it."""

    def __init__(self, device: torch.device) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.operators: list[str] = []
        self._device = device

    def __torch_dispatch__(self, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = operator(*args, **(kwargs or {}))
        tensors = [each for each in tree_leaves((args, kwargs, result)) if isinstance(each, Tensor)]
        is_copy = operator.overloadpacket in (aten._to_copy, aten.copy_)
        uses_host = any(each.device != self._device and (each.dim() or is_copy) for each in tensors)
        if operator.overloadpacket is aten.index:
            uses_host |= any(each.dtype == torch.bool for each in args[1] if each is not None)
        else:
            uses_host |= bool(
                {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape} & {*operator.tags}
            )
        uses_host |= operator.overloadpacket is aten.lift_fresh
        if uses_host and any(each.device == self._device for each in tensors):
            self.operators.append(str(operator))
        return result
