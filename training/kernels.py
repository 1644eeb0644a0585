"""The arithmetic of merges and of random directions in C: a tenth to a quarter of the time that torch takes, which
passes over memory for each operation.

Owns the way to ``kernels.c``, which is compiled when the package is installed. Where there was no compiler,
``available`` says so, and callers do the same in torch, to the same bits. Flat CPU tensors
all, in fp32 where nothing else is said.

A C module is 80 KB and there at once. Numba is as fast, takes 200 MB and a second in every new process; an extension of
torch is compiled for a minute wherever torch is another.
"""

from __future__ import annotations

import ctypes
import sysconfig
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import Tensor

BLOCK = 256
"""Values that share a scale, in the codecs that are here."""

_FILE = Path(__file__).with_name(f"_kernels{sysconfig.get_config_var('EXT_SUFFIX')}")
_STRETCH = 1024
"""Values that a kernel looks at while they are in the nearest cache."""
_MEMORY, _COUNT, _FLOAT, _DOUBLE = ctypes.c_void_p, ctypes.c_int64, ctypes.c_float, ctypes.c_double


class _Input(ctypes.Structure):
    _fields_ = (
        ("values", _MEMORY),
        ("scales", _MEMORY),
        ("packed", _MEMORY),
        ("levels", _MEMORY),
        ("each", _COUNT),
    )


class _Tally(ctypes.Structure):
    _fields_ = (("spans", _MEMORY), ("parts", _MEMORY), ("tensors", _COUNT), ("start", _COUNT))


_INPUTS, _TALLY = ctypes.POINTER(_Input), ctypes.POINTER(_Tally)
_ARGUMENTS = {
    "nf2_pack": (_MEMORY, _COUNT, _MEMORY, *[_FLOAT] * 6, _MEMORY, _MEMORY),
    "e3m0_pack": (_MEMORY, _COUNT, _MEMORY, _MEMORY),
    "unpack": (_INPUTS, _COUNT, _MEMORY),
    "average": (_INPUTS, _MEMORY, _MEMORY, ctypes.c_int, _DOUBLE, _COUNT, *[_MEMORY] * 4),
    "nesterov": (_MEMORY, _INPUTS, _MEMORY, _COUNT, *[_FLOAT] * 3, _MEMORY, _MEMORY, _TALLY),
    "rebase": (_MEMORY, _INPUTS, _MEMORY, _COUNT, *[_FLOAT] * 3, _MEMORY, _INPUTS, _MEMORY),
    "count_values": (_MEMORY, _INPUTS, _COUNT, _TALLY),
    "subtract": (_MEMORY, _INPUTS, _COUNT, _MEMORY),
    "squares": (_INPUTS, _COUNT, _MEMORY),
    "perturb": (_MEMORY, _MEMORY, _COUNT, _COUNT, _FLOAT, _MEMORY),
    "move": (_MEMORY, _MEMORY, _MEMORY, _COUNT, _COUNT, _COUNT),
}


@dataclass(frozen=True, slots=True, eq=False)
class Packed:
    """Values as a codec has them: of each byte two or four, which ``levels`` has for every byte, times the scale of
    their block."""

    scales: Tensor
    codes: Tensor
    levels: Tensor
    count: int
    start: int = 0
    """How many are left out before them: whole blocks."""

    def part(self, at: slice) -> Packed:
        """Some of them, from the beginning of a block on."""
        return Packed(self.scales, self.codes, self.levels, at.stop - at.start, self.start + at.start)

    def unpacked(self) -> Tensor:
        """The values themselves."""
        assert _library is not None
        values = torch.empty(self.count)
        _library.unpack(_input(self), self.count, values.data_ptr())
        return values

    def squares(self) -> Tensor:
        """Of each block, the sum of the squares of its values, in fp64."""
        assert _library is not None
        sums = torch.empty(-(-self.count // BLOCK), dtype=torch.float64)
        _library.squares(_input(self), self.count, sums.data_ptr())
        return sums


Values = Tensor | Packed
"""Where nothing was compiled nothing stays packed."""


def count_of(values: Values) -> int:
    """How many they are."""
    return values.count if isinstance(values, Packed) else len(values)


def plain(values: Values) -> Tensor:
    """The values themselves."""
    return values.unpacked() if isinstance(values, Packed) else values


def without(values: Tensor, less: Values, *, out: Tensor | None = None) -> Tensor:
    """``values - less``, in ``out`` where that is given, which may be ``values``; contiguous all."""
    if not isinstance(less, Packed):
        return torch.sub(values, less, out=out)
    assert _library is not None
    out = torch.empty_like(values) if out is None else out
    _library.subtract(values.data_ptr(), _input(less), len(values), out.data_ptr())
    return out


def _load() -> ctypes.CDLL | None:
    try:
        library = ctypes.CDLL(str(_FILE))
        for name, arguments in _ARGUMENTS.items():
            getattr(library, name).argtypes = arguments
        library.average.restype = library.count_values.restype = _DOUBLE
    except (OSError, AttributeError):  # None was compiled, or it is of another version than this file.
        return None
    return library


_library = _load()


def available() -> bool:
    """Whether they were compiled."""
    return _library is not None


def encode(kernel: str, values: Tensor, *more: float | Tensor | None, size_bytes: int) -> bytes | None:
    """The scales of all blocks and then the codes, ``size_bytes`` in all; None where a value is not finite."""
    values, out = values.contiguous(), ctypes.create_string_buffer(size_bytes)
    scales = ctypes.addressof(out)
    packed = scales + 4 * -(-len(values) // BLOCK)
    arguments = [_input(each).values if isinstance(each, Tensor) else each for each in more]
    finite = getattr(_library, kernel)(values.data_ptr(), len(values), *arguments, scales, packed)
    return out.raw if finite else None


def average(
    inputs: Sequence[tuple[Values, int]], weight_sum: int, factors: Sequence[float] = ()
) -> tuple[Tensor, list[float], float]:
    """As ``merge_math.averaged``, which has looked at the inputs.

    With ``factors`` also the product of each input with the sum of all, each times its factor, and the square of that
    sum: measured, so that the last digits depend on the processor."""
    count, each = count_of(inputs[0][0]), len(inputs)
    forms = (_Input * each)(*[_input(values) for values, _ in inputs])
    weights = (_DOUBLE * each)(*[weight for _, weight in inputs])
    rooms, places = torch.empty(each * _STRETCH), (_MEMORY * each)()
    out, along = torch.empty(count), (_DOUBLE * each)()
    assert _library is not None
    square = _library.average(
        forms,
        weights,
        (_FLOAT * each)(*factors) if factors else None,
        each,
        weight_sum,
        count,
        rooms.data_ptr(),
        places,
        out.data_ptr(),
        along,
    )
    return out, list(along), square


class Counter:
    """Measures tensors, each between the two ends of one of the ascending ``spans``, from all values in their order.

    The last digits depend on the processor."""

    def __init__(self, spans: Sequence[tuple[int, int]]) -> None:
        self._spans = (_COUNT * (2 * len(spans)))(*[end for span in spans for end in span])
        self._parts = (_DOUBLE * 3 * len(spans))()
        self.tally = _Tally(ctypes.addressof(self._spans), ctypes.addressof(self._parts), len(spans), 0)

    def add(self, values: Tensor, less: Values | None) -> float:
        """Count the next values, without ``less`` where there is any; returns the square of that."""
        assert _library is not None
        values, form = values.contiguous(), None if less is None else _input(less)
        return float(_library.count_values(values.data_ptr(), form, values.numel(), self.tally))

    def parts(self) -> list[Sequence[float]]:
        """Of each tensor: how many values it has, their mean, and the sum of the squares of their deviations."""
        return [part[:] for part in self._parts]


@dataclass(frozen=True, slots=True, eq=False)
class OuterStep:
    """What ``outer_steps.nesterov`` is given, with the average that is ``parent - delta``; contiguous all."""

    parent: Tensor
    delta: Values
    momentum: Tensor
    rate: float
    memory: float

    def __len__(self) -> int:
        return self.parent.numel()


def nesterov(step: OuterStep, anchor: Tensor, momentum: Tensor, counter: Counter | None = None) -> None:
    """Write what ``step`` comes to, elsewhere than it is read from; ``counter`` is given that anchor."""
    assert _library is not None
    _library.nesterov(
        *_arguments(step), anchor.data_ptr(), momentum.data_ptr(), None if counter is None else counter.tally
    )


def rebase(live: Tensor, step: OuterStep, base: Tensor, less: Values | None) -> None:
    """``live <- live - (base - less) +`` the anchor that ``step`` comes to."""
    assert _library is not None
    assert live.numel() == base.numel() == len(step)
    _library.rebase(
        *_arguments(step), base.data_ptr(), None if less is None else _input(less), live.data_ptr()
    )


def _arguments(step: OuterStep) -> tuple[object, ...]:
    assert all(values.is_contiguous() for values in (step.parent, step.momentum))
    constants = step.memory, 1.0 - step.rate, step.rate * step.memory
    return step.parent.data_ptr(), _input(step.delta), step.momentum.data_ptr(), len(step), *constants


def perturb(weights: Tensor, key: tuple[int, int], first: int, step: float, *, out: Tensor) -> None:
    """Write to ``out`` the ``weights``, which begin with word ``first`` of the direction of ``key``, ``step`` further
    along it. Whole words all."""
    assert _library is not None
    _library.perturb(weights.data_ptr(), (_COUNT * 2)(*key), first, len(weights), step, out.data_ptr())


def move(numbers: Tensor, keys: Sequence[tuple[int, int]], coefficients: Sequence[int], first: int) -> None:
    """Add to ``numbers``, int32 that begin with word ``first``, each direction times its coefficient, modulo 2^32."""
    assert _library is not None
    halves = (_COUNT * (2 * len(keys)))(*[half for key in keys for half in key])
    wrapped = (ctypes.c_uint32 * len(keys))(*[coefficient % (1 << 32) for coefficient in coefficients])
    _library.move(numbers.data_ptr(), halves, wrapped, len(keys), first, len(numbers))


def _input(values: Values) -> _Input:
    """Whoever calls keeps ``values`` until the kernel is done."""
    if isinstance(values, Packed):
        each = values.levels.numel() // 256
        scales = values.scales.data_ptr() + 4 * (values.start // BLOCK)
        return _Input(
            None, scales, values.codes.data_ptr() + values.start // each, values.levels.data_ptr(), each
        )
    assert values.is_contiguous()
    return _Input(values.data_ptr(), None, None, None, 0)
