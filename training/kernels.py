"""ctypes bindings for ``kernels.c``: fused CPU kernels for merges and one-byte mode.

The kernels are 4 to 10 times faster than torch, which makes one pass over memory per operation. If they are missing or
fail their known-answer tests, ``available`` returns False and callers fall back to torch, with bit-identical results.
All tensors are flat CPU tensors, fp32 unless stated otherwise.

A plain C library is 80 KB and loads instantly. Numba is equally fast but costs 200 MB and a second per
process, and a torch extension needs a minute to recompile for each torch version.
"""

import ctypes
import logging
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any

import torch
from torch import Tensor

from gossamer.training.kernel_answers import CONSEQUENCE, REMEDY, load_checked
from gossamer.training.kernel_library import BLOCK as BLOCK
from gossamer.training.kernel_library import (
    COUNT,
    DOUBLE,
    FLOAT,
    POINTER,
    TILE,
    Input,
    KernelsUnavailable,
    Tally,
)


@dataclass(frozen=True, slots=True, eq=False)
class PackedValues:
    """Quantized values that have not been decoded yet.

    Each byte of ``codes`` holds two, four or eight values. ``levels`` maps a byte to those values, which are then
    multiplied by their block's scale.
    """

    scales: Tensor
    codes: Tensor
    levels: Tensor
    count: int
    start: int = 0
    """Offset of the first value. A multiple of ``BLOCK``."""

    def part(self, at: slice) -> PackedValues:
        """Return a slice of the values. ``at`` must start at a block boundary."""
        return PackedValues(self.scales, self.codes, self.levels, at.stop - at.start, self.start + at.start)

    def unpacked(self) -> Tensor:
        return self.gather([slice(0, self.count)])

    def gather(self, parts: Sequence[slice]) -> Tensor:
        """Decode and concatenate ``parts``, which must start at block boundaries."""
        values = torch.empty(sum(at.stop - at.start for at in parts))
        _library.unpack(_input(self), _ranges(parts), len(parts), values.data_ptr())
        return values

    def squares(self) -> Tensor:
        sums = torch.empty(-(-self.count // BLOCK), dtype=torch.float64)
        _library.squares(_input(self), self.count, sums.data_ptr())
        return sums


Values = Tensor | PackedValues
"""``PackedValues`` occur only if the kernels are available."""


def count_of(values: Values) -> int:
    return values.count if isinstance(values, PackedValues) else len(values)


def as_tensor(values: Values) -> Tensor:
    return values.unpacked() if isinstance(values, PackedValues) else values


def subtract(values: Tensor, subtrahend: Values, *, out: Tensor | None = None) -> Tensor:
    """Return ``values - subtrahend``. ``out`` may be ``values`` itself. All tensors must be contiguous."""
    if not isinstance(subtrahend, PackedValues):
        return torch.sub(values, subtrahend, out=out)
    out = torch.empty_like(values) if out is None else out
    _library.subtract(values.data_ptr(), _input(subtrahend), len(values), out.data_ptr())
    return out


def _load() -> tuple[ctypes.CDLL | None, str]:
    """Return the library, or None and the reason."""
    try:
        return load_checked()[1], ""
    except KernelsUnavailable as error:
        return None, str(error)


_library: Any
_library, _problem = _load()


def available() -> bool:
    """Return whether the kernels can be used. If not, the first call logs the reason."""
    if _problem:
        _warn_once(_problem)
    return _library is not None


@cache
def _warn_once(problem: str) -> None:
    # Where logging is not set up, structlog would write to standard output, which may hold JSON.
    logging.getLogger(__name__).warning("%s, so %s; %s", problem, CONSEQUENCE, REMEDY)


def encode(kernel: str, values: Tensor, *extra: float | Tensor | None, size_bytes: int) -> bytes | None:
    """Run an encoding kernel. Return all block scales followed by the codes, or None if a value is not finite."""
    out = memoryview(bytearray(size_bytes))
    return bytes(out) if encode_into(out, kernel, values, *extra) else None


def encode_into(out: memoryview, kernel: str, values: Tensor, *extra: float | Tensor | Tally | None) -> bool:
    """Like ``encode``, but write to a buffer of the encoded size. Return whether all values are finite."""
    values, scales = values.contiguous(), ctypes.addressof((ctypes.c_char * 0).from_buffer(out))
    packed = scales + 4 * -(-len(values) // BLOCK)
    arguments = [_input(argument).values if isinstance(argument, Tensor) else argument for argument in extra]
    return bool(getattr(_library, kernel)(values.data_ptr(), len(values), *arguments, scales, packed))


def average(
    inputs: Sequence[tuple[Values, int]], weight_sum: int, factors: Sequence[float] = ()
) -> tuple[Tensor, list[float], float]:
    """Kernel for ``training.outer.averaging.average_with_agreement``, which validates the inputs.

    With ``factors``, also return each input's dot product with the factor-weighted sum of all inputs, and
    that sum's squared norm. The last digits of these statistics depend on the CPU.
    """
    count, inputs_count = count_of(inputs[0][0]), len(inputs)
    structs = (Input * inputs_count)(*[_input(values) for values, _ in inputs])
    weights = (DOUBLE * inputs_count)(*[weight for _, weight in inputs])
    buffers, pointers = torch.empty(inputs_count * TILE), (POINTER * inputs_count)()
    out, dots = torch.empty(count), (DOUBLE * inputs_count)()
    scaling = (FLOAT * inputs_count)(*factors) if factors else None
    outputs = buffers.data_ptr(), pointers, out.data_ptr(), dots
    square = _library.average(structs, weights, scaling, inputs_count, weight_sum, count, *outputs)
    return out, list(dots), square


def ordered_squares(inputs: Sequence[tuple[Values, int]], ranges: Sequence[slice]) -> Tensor:
    """Kernel for ``training.outer.variance_correction.ordered_squares``."""
    count, columns = count_of(inputs[0][0]), len(inputs) + 1
    structs = (Input * len(inputs))(*[_input(values) for values, _ in inputs])
    weights = [weight for _, weight in inputs]
    ends = _ranges(ranges)
    buffers, pointers = torch.empty(columns * TILE), (POINTER * columns)()
    sums = torch.zeros(len(ranges), columns, dtype=torch.float64)
    averaged = structs, (DOUBLE * len(inputs))(*weights), len(inputs), sum(weights), count
    _library.ordered_squares(*averaged, ends, len(ranges), buffers.data_ptr(), pointers, sums.data_ptr())
    return sums


class MomentCounter:
    """Accumulates the moments of the tensors at ``spans`` (ascending offsets). The last digits depend on the CPU."""

    def __init__(self, spans: Sequence[tuple[int, int]]) -> None:
        self._spans = (COUNT * (2 * len(spans)))(*[end for span in spans for end in span])
        self._parts = (DOUBLE * 3 * len(spans))()
        self.tally = Tally(ctypes.addressof(self._spans), ctypes.addressof(self._parts), len(spans), 0)

    def add(self, values: Tensor, subtrahend: Values | None) -> float:
        """Accumulate ``values - subtrahend``, and return the subtrahend's squared norm (0 if it is None)."""
        values, struct = values.contiguous(), None if subtrahend is None else _input(subtrahend)
        return float(_library.count_values(values.data_ptr(), struct, values.numel(), self.tally))

    def parts(self) -> list[Sequence[float]]:
        """Return each tensor's element count, mean and sum of squared deviations."""
        return [part[:] for part in self._parts]


@dataclass(frozen=True, slots=True, eq=False)
class OuterStep:
    """The arguments of a deferred Nesterov step, with average = ``parent - delta``. Tensors must be contiguous."""

    parent: Tensor
    delta: Values
    momentum: Tensor
    rate: float
    momentum_factor: float

    def __len__(self) -> int:
        return self.parent.numel()


def nesterov(
    step: OuterStep, global_weights: Tensor, momentum: Tensor, counter: MomentCounter | None = None
) -> None:
    """Write the new global weights and momentum, and feed the weights to ``counter``. Outputs must not alias inputs."""
    tally = None if counter is None else counter.tally
    _library.nesterov(*_arguments(step), global_weights.data_ptr(), momentum.data_ptr(), tally)


def nesterov_in_blocks(
    step: OuterStep, global_weights: Tensor, momentum: Tensor, counter: MomentCounter
) -> Iterator[slice]:
    """Like ``nesterov``, but the outputs hold one block at a time. Yield each block's range after computing it.

    Blocks must start at multiples of ``BLOCK``. Pointers advance here, because slicing tensors is slow.
    """
    parent, delta, old_momentum, count, *constants = _arguments(step)
    size, outputs = len(momentum), (global_weights.data_ptr(), momentum.data_ptr(), counter.tally)
    for start in range(0, count, size):
        here = min(size, count - start)
        _library.nesterov(parent + 4 * start, delta, old_momentum + 4 * start, here, *constants, *outputs)
        yield slice(start, start + here)
        delta.advance(size)


def rebase(
    live: Tensor, step: OuterStep, base: Tensor, subtrahend: Values | None, *, from_zero: bool
) -> None:
    """Compute ``live <- live - (base - subtrahend) + w`` in place, where w is the result of ``step``."""
    assert live.numel() == base.numel() == len(step)
    struct = None if subtrahend is None else _input(subtrahend)
    _library.rebase(*_arguments(step), base.data_ptr(), struct, from_zero, live.data_ptr())


def _arguments(step: OuterStep) -> tuple[Any, ...]:
    assert all(values.is_contiguous() for values in (step.parent, step.momentum))
    constants = step.momentum_factor, 1.0 - step.rate, step.rate * step.momentum_factor
    return step.parent.data_ptr(), _input(step.delta), step.momentum.data_ptr(), len(step), *constants


def perturb(weights: Tensor, key: tuple[int, int], first: int, step: float, *, out: Tensor) -> None:
    """Write ``weights + step * direction`` to ``out``. ``weights`` covers whole 64-element words from ``first``."""
    _library.perturb(weights.data_ptr(), (COUNT * 2)(*key), first, len(weights), step, out.data_ptr())


def move(numbers: Tensor, keys: Sequence[tuple[int, int]], coefficients: Sequence[int], first: int) -> None:
    """Add each direction times its coefficient to the int32 ``numbers``, modulo 2^32, starting at word ``first``."""
    halves = (COUNT * (2 * len(keys)))(*[half for key in keys for half in key])
    wrapped = (ctypes.c_uint32 * len(keys))(*[coefficient % (1 << 32) for coefficient in coefficients])
    _library.move(numbers.data_ptr(), halves, wrapped, len(keys), first, len(numbers))


def _ranges(ranges: Sequence[slice]) -> ctypes.Array[ctypes.c_int64]:
    return (COUNT * (2 * len(ranges)))(*[end for at in ranges for end in (at.start, at.stop)])


def _input(values: Values) -> Input:
    """Describe ``values`` to a kernel. The caller must keep them alive until the kernel returns."""
    if isinstance(values, PackedValues):
        per_byte = values.levels.numel() // 256
        scales = values.scales.data_ptr() + 4 * (values.start // BLOCK)
        codes = values.codes.data_ptr() + values.start // per_byte
        return Input(None, scales, codes, values.levels.data_ptr(), per_byte)
    assert values.is_contiguous()
    return Input(values.data_ptr(), None, None, None, 0)
