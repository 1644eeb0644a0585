"""Runs several micro-batches through each layer before the next one, so that they share one pass over the weights.

transformers runs a model from its first layer to its last, so this takes three phases:

1. The model is called on each micro-batch with layers that only record their arguments, such as masks and positions.
2. Each layer runs on all recorded calls. Only its inputs are kept.
3. The caller computes the losses as usual, while the layers only return the results of phase 2. Afterwards, each layer
   is recomputed and differentiated, from the last to the first.

Every operation has the same operands as without streaming, and gradients are summed in the same order.

This requires that the layers form a chain: each takes the previous one's output, and no other argument has a gradient.
Phase 1 checks that. Other models make one pass for each micro-batch.
"""

import contextlib
import time
from collections import deque
from collections.abc import Callable, Iterator, MutableMapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import structlog
import torch
from torch import Tensor

from gossamer.common.errors import GossamerError
from gossamer.common.out_of_memory import is_out_of_memory
from gossamer.training.models.forward.packed_inputs import output_head_of
from gossamer.training.models.streaming.layer_stream import LayerStream

type Autocast = Callable[[], contextlib.AbstractContextManager[Any]]

SLOW_READ_SHARE, SLOW_READ_S = 0.8, 10.0
"""Reading limits the speed if it takes this fraction of a pass. It is reported if it also takes this long."""

log = structlog.get_logger()

_EXTRA_OUTPUT = object()
"""Stands for a layer's outputs other than the hidden states. A model that uses it is not a chain."""


class _NotAChain(Exception):
    pass


@dataclass(slots=True)
class LayerCall:
    index: int
    args: tuple[Any, ...]
    """The positional arguments after the hidden states."""
    kwargs: dict[str, Any]
    state_before: list[dict[Any, Any]] = field(default_factory=list)
    state_written: list[Tensor] = field(default_factory=list)

    @property
    def state(self) -> list[MutableMapping[Any, Any]]:
        """Mappings through which layers pass tensors to later ones, such as the shared keys and values of Gemma 4."""
        return [each for each in (*self.args, *self.kwargs.values()) if isinstance(each, MutableMapping)]

    def changed_state(self) -> list[tuple[MutableMapping[Any, Any], Any]]:
        pairs = zip(self.state, self.state_before, strict=True)
        return [(now, key) for now, before in pairs for key in now if now[key] is not before.get(key)]


@dataclass(slots=True)
class Chain:
    """One call of the decoder. A micro-batch makes several if its documents cannot share sequences."""

    calls: list[LayerCall]
    hidden: list[Tensor]
    """The input of each call that has run, followed by the last one's output."""


class SharedPasses:
    def __init__(
        self, model: Any, stream: LayerStream, clock: Callable[[], float] = time.perf_counter
    ) -> None:
        self.stream = stream
        self._model = model
        self._clock = clock
        self._is_chain = True
        self._wrap: Callable[[Tensor], Any] | None = None
        """Gives hidden states the form of a layer's output."""
        self._has_reported_slow_reads = False

    @contextlib.contextmanager
    def sharing(self, inputs: Sequence[Any], autocast: Autocast = contextlib.nullcontext) -> Iterator[None]:
        """Share one pass between the block's calls of the model, which must be one for each of ``inputs``, in order.

        If gradients are enabled, the block must also run the backward passes. They are complete when it is left.
        """
        output_head_of(self._model)  # Its first use calls the model, which must not happen in the block.
        start = self._clock(), self.stream.prefetcher.read_s, self.stream.prefetcher.read_bytes
        batches = self.record(inputs, autocast)
        if batches is None:
            yield
        else:
            self.forward(batches, autocast)
            outputs = deque(chain.hidden[-1] for chains in batches for chain in chains for _ in chain.calls)
            with self.stream.intercepting(lambda *_: self._as_output(outputs.popleft())):
                yield
            assert not outputs, "the block calls the model once for each of the inputs"
            if torch.is_grad_enabled():
                self.backward(batches, autocast)
        if torch.is_grad_enabled():
            self._report_slow_reads(*start)

    def record(self, inputs: Sequence[Any], autocast: Autocast) -> list[list[Chain]] | None:
        """Return the calls of the layers for each of ``inputs``, or None if they do not form chains."""
        if not self._is_chain:
            return None
        try:
            with self._without_head():
                batches = [self._record(each, autocast) for each in inputs]
            if (
                len({tuple(call.index for call in chain.calls) for chains in batches for chain in chains})
                != 1
            ):
                raise _NotAChain
        except (
            Exception
        ) as error:  # A model may fail in any way on the placeholders. Real errors recur without them.
            if is_out_of_memory(error) or isinstance(error, GossamerError):
                raise
            self._is_chain = False
            log.info("this model's micro-batches cannot share a pass over the streamed layers")
            return None
        return batches

    def forward(self, batches: Sequence[Sequence[Chain]], autocast: Autocast) -> None:
        for position, first in enumerate(batches[0][0].calls):
            with self.stream.on_device(first.index):
                for chains in batches:
                    with autocast():
                        for chain in chains:
                            self._advance(chain, chain.calls[position])

    def backward(self, batches: Sequence[Sequence[Chain]], autocast: Autocast) -> None:
        """Backpropagate the gradients that the chains' last hidden states have."""
        for position, first in reversed(list(enumerate(batches[0][0].calls))):
            with self.stream.on_device(first.index, is_backward=True):
                for chains in batches:
                    self._differentiate(chains, position, autocast)

    def run(self, call: LayerCall, hidden: Tensor) -> Tensor:
        # The copy is not a leaf, so autocast does not cache it and the layer may modify it.
        output = self.stream.run_layer(call.index, (hidden.clone(), *call.args), call.kwargs)
        result: Tensor = output if isinstance(output, Tensor) else output[0]
        return result

    def _advance(self, chain: Chain, call: LayerCall) -> None:
        call.state_before = [dict(mapping) for mapping in call.state]
        output = self.run(call, chain.hidden[-1])
        if not torch.is_grad_enabled():
            chain.hidden[-1], call.state_before = output, []
            return
        chain.hidden.append(_detached(output))
        for mapping, key in call.changed_state():
            mapping[key] = _detached(mapping[key])
            call.state_written += _tensors_in(mapping[key])

    def _differentiate(self, chains: Sequence[Chain], position: int, autocast: Autocast) -> None:
        pairs: list[tuple[Tensor, Tensor]] = []
        with autocast():
            for chain in chains:
                call, output = chain.calls[position], chain.hidden.pop()
                for mapping, before in zip(call.state, call.state_before, strict=True):
                    mapping.clear()
                    mapping.update(before)
                pairs.append((self.run(call, chain.hidden[-1]), output))
                written = _tensors_in([mapping.pop(key) for mapping, key in call.changed_state()])
                pairs += zip(written, call.state_written, strict=True)
        if gradients := {recomputed: kept.grad for recomputed, kept in pairs if kept.grad is not None}:
            torch.autograd.backward(list(gradients), list(gradients.values()))

    def _record(self, inputs: Any, autocast: Autocast) -> list[Chain]:
        """With gradients enabled, the graph also shows whether a layer's output has any use besides the next layer."""
        chains: list[Chain] = []
        outputs: list[Tensor] = []
        inner_outputs: list[Tensor] = []

        def record_call(index: int, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
            hidden, *others = args or [kwargs.pop("hidden_states")]
            if outputs and _is_same(hidden, outputs[-1]):
                inner_outputs.append(outputs[-1])
            else:
                _check_independent(hidden, outputs)
                chains.append(Chain([], [hidden]))
            _check_constant([others, kwargs])
            chains[-1].calls.append(LayerCall(index, tuple(others), kwargs))
            self._wrap = self._wrap or self._output_form(chains[-1].calls[-1], hidden)
            outputs.append(hidden.detach().requires_grad_(torch.is_grad_enabled()))
            return self._wrap(outputs[-1])

        with autocast(), self.stream.intercepting(record_call):
            result = self._model(inputs)
        _check_independent(result, inner_outputs)
        return chains

    def _output_form(self, call: LayerCall, hidden: Tensor) -> Callable[[Tensor], Any]:
        """Run a layer to see whether it returns a tensor or a tuple."""
        with torch.no_grad(), self.stream.on_device(call.index):
            output = self.stream.run_layer(call.index, (hidden.clone(), *call.args), call.kwargs)
        if isinstance(output, Tensor):
            return lambda hidden: hidden
        extra = [_EXTRA_OUTPUT] * (len(output) - 1)
        return lambda hidden: (hidden, *extra)

    def _as_output(self, hidden: Tensor) -> Any:
        assert self._wrap is not None
        return self._wrap(hidden.view_as(hidden))

    @contextlib.contextmanager
    def _without_head(self) -> Iterator[None]:
        head = self._model.get_output_embeddings()
        head.forward = lambda hidden: hidden[..., :1]
        try:
            yield
        finally:
            del head.forward

    def _report_slow_reads(self, start_s: float, read_s: float, read_bytes: int) -> None:
        prefetcher = self.stream.prefetcher
        total_s, read_s = self._clock() - start_s, prefetcher.read_s - read_s
        if self._has_reported_slow_reads or read_s < max(SLOW_READ_S, SLOW_READ_SHARE * total_s):
            return
        self._has_reported_slow_reads = True
        rate = (prefetcher.read_bytes - read_bytes) / read_s / 1e6
        log.warning(
            f"reading the base model limits training: it takes {read_s:.0f} s of each pass of {total_s:.0f} s,"
            f" at {rate:,.0f} MB/s",
            fix="move the model to an NVMe disk and pass --base DIRECTORY    or start a run with a larger train.batch",
        )


def _is_same(hidden: Tensor, output: Tensor) -> bool:
    """Return whether ``hidden`` is a layer's ``output``, or a view of all of it."""
    layouts = {(each.data_ptr(), each.shape, each.stride()) for each in (hidden, output)}
    return len(layouts) == 1 and (not output.requires_grad or hidden is output or hidden._base is output)


def _check_independent(value: Tensor, outputs: Sequence[Tensor]) -> None:
    """``value`` may still have a gradient, as the embeddings of trained tokens do."""
    if value.requires_grad and outputs:
        gradients = torch.autograd.grad(value.sum(), outputs, allow_unused=True, retain_graph=True)
        if any(gradient is not None for gradient in gradients):
            raise _NotAChain


def _check_constant(arguments: Any) -> None:
    if any(each is _EXTRA_OUTPUT or getattr(each, "requires_grad", False) for each in _leaves(arguments)):
        raise _NotAChain


def _detached(value: Any) -> Any:
    """Cut the tensors in ``value`` from the graph. Those that had a gradient function collect their gradients."""
    if isinstance(value, Tensor):
        return value.detach().requires_grad_(value.requires_grad)
    return type(value)(map(_detached, value)) if isinstance(value, list | tuple) else value


def _tensors_in(value: Any) -> list[Tensor]:
    return [each for each in _leaves(value) if isinstance(each, Tensor)]


def _leaves(value: Any) -> Iterator[Any]:
    if isinstance(value, list | tuple | dict):
        for each in value.values() if isinstance(value, dict) else value:
            yield from _leaves(each)
    else:
        yield value
