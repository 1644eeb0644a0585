"""Checks on the user's own device that streaming gives the same gradients as resident weights.

A fault in streaming, such as a transfer that overwrites weights in use, can leave the loss exact and only the gradients
wrong. Training would then seem to work.
"""

import contextlib
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from gossamer.common.errors import REPORT_BUG, GossamerError
from gossamer.common.out_of_memory import is_out_of_memory
from gossamer.training.models.streaming.layer_stream import LayerStream, using_weights
from gossamer.training.models.streaming.shared_pass import Autocast, SharedPasses

TESTED_LAYERS = 3
"""The fewest streamed layers with which a buffer is reused. The reference needs memory for all of them."""
MICRO_BATCHES, TOKENS = 2, 8

TOLERANCE_ON_CPU, TOLERANCE_ON_GPU = 1e-4, 0.05
"""The relative error of a layer's gradient. GPU kernels may sum in any order; wrong weights give errors near 1."""


class StreamingError(GossamerError):
    """Streamed layers do not compute the same gradients as resident ones."""


def check_streaming(model: Any, passes: SharedPasses, autocast: Autocast) -> None:
    """Raise StreamingError if the gradients differ. Zeroes the gradients of ``model``."""
    try:
        return _compare(model, passes, autocast, TESTED_LAYERS)
    except (RuntimeError, MemoryError) as error:
        if not is_out_of_memory(error):
            raise
    return _compare(model, passes, autocast, TESTED_LAYERS - 1)


def _compare(model: Any, passes: SharedPasses, autocast: Autocast, count: int) -> None:
    stream = passes.stream
    tested = stream.streamed[:count]
    vocabulary = len(model.get_input_embeddings().weight)
    tokens = (torch.arange(MICRO_BATCHES * TOKENS) + vocabulary // 2) % vocabulary
    inputs = list(tokens.view(MICRO_BATCHES, 1, TOKENS).to(stream.device))
    layers = stream.layers[: tested[-1] + 1]

    model.zero_grad(set_to_none=False)
    _streamed_backward(model, passes, inputs, autocast, len(layers))
    streamed = _take_gradients(model, layers)
    stream.release_buffers()
    with contextlib.ExitStack() as resident:
        for index in tested:
            resident.enter_context(using_weights(stream.layers[index], stream.fresh_weights(index)))
        with stream.intercepting(stream.run_layer):
            for each in inputs:
                _backward_from(stream, len(layers), model, each, autocast)
    expected = _take_gradients(model, layers)

    tolerance = TOLERANCE_ON_CPU if stream.device.type == "cpu" else TOLERANCE_ON_GPU
    for index, (ours, theirs) in enumerate(zip(streamed, expected, strict=True)):
        if theirs.isfinite().all() and not (ours - theirs).norm() <= tolerance * theirs.norm():
            raise _differs(stream, index, float((ours - theirs).norm() / theirs.norm()))


def _streamed_backward(
    model: Any, passes: SharedPasses, inputs: Sequence[Tensor], autocast: Autocast, layers: int
) -> None:
    """Differentiate the first ``layers`` layers in the way that training does."""
    batches = passes.record(inputs, autocast)
    if batches is None:
        for each in inputs:
            _backward_from(passes.stream, layers, model, each, autocast)
        return
    for (chain,) in batches:
        chain.calls = [call for call in chain.calls if call.index < layers]
    passes.forward(batches, autocast)
    for (chain,) in batches:
        _backward(chain.hidden[-1])
    passes.backward(batches, autocast)


class _Reached(Exception):
    """Ends a forward pass early."""


def _backward_from(stream: LayerStream, layers: int, model: Any, inputs: Tensor, autocast: Autocast) -> None:
    """Run ``model`` through its first ``layers`` layers, of which it may skip some, and differentiate their output."""
    outputs = []

    def keep(_layer: nn.Module, _args: object, output: Any) -> None:
        outputs.append(output if isinstance(output, Tensor) else output[0])

    def stop(_layer: nn.Module, _args: object) -> None:
        raise _Reached

    with contextlib.ExitStack() as hooks, contextlib.suppress(_Reached), autocast():
        for index, layer in enumerate(stream.layers):
            hooks.enter_context(
                layer.register_forward_hook(keep) if index < layers else layer.register_forward_pre_hook(stop)
            )
        model(inputs)
    _backward(outputs[-1])


def _backward(hidden: Tensor) -> None:
    if hidden.requires_grad:
        gradient = torch.randn(hidden.shape, generator=torch.Generator().manual_seed(0))
        torch.autograd.backward(hidden, gradient.to(hidden.device, hidden.dtype))


def _take_gradients(model: nn.Module, layers: Sequence[nn.Module]) -> list[Tensor]:
    gradients = [torch.cat([torch.zeros(0), *_gradients_of(layer)]) for layer in layers]
    model.zero_grad(set_to_none=False)
    return gradients


def _gradients_of(layer: nn.Module) -> Iterator[Tensor]:
    return (each.grad.flatten().cpu() for each in layer.parameters() if each.grad is not None)


def _differs(stream: LayerStream, index: int, error: float) -> StreamingError:
    return StreamingError(
        f"layer streaming failed its self-test on the device {stream.device}: the gradient of layer {index} differs"
        f" by {error:.2%} from the one with resident weights",
        why="training with wrong gradients would harm the model of the whole swarm",
        fix=[
            "set base_streaming = off in config.toml, or pass --device cpu",
            f"{REPORT_BUG}, and attach the output of: gossamer doctor",
        ],
    )
