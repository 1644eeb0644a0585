"""Encoded values a stretch at a time: however many there are, few of them take memory.

Relies on: a codec's bytes are sections, one after the other, each of which has something of all values in their order;
and a stretch is a whole number of every codec's blocks, so that its bytes are those that it would be encoded to alone.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import torch
from torch import Tensor

from gossamer.common.buffers import Data, buffer_of
from gossamer.training import kernels
from gossamer.training.codecs.codec import BlockCodec, check_finite, check_size, memory_of, tensor_in
from gossamer.training.codecs.normal import NF2
from gossamer.training.kernels import Values
from gossamer.training.pooled_tensors import room_for

STRETCH = 1 << 19
"""Values: so many that calls cost little beside the work, and so few that they stay in a processor's cache."""


def stretches(count: int) -> Iterator[slice]:
    """Where each of the stretches of ``count`` values lies."""
    for start in range(0, count, STRETCH):
        yield slice(start, min(start + STRETCH, count))


class Encoded:
    """``count`` values in the bytes of a codec. Raises ValueError for bytes that no encoder makes."""

    def __init__(self, codec: BlockCodec, data: Data, count: int) -> None:
        check_size(codec, data, count)
        self._codec = codec
        self._data = memoryview(data)
        self._count = count
        self._packed = codec.packed(data, count)
        self._plain = tensor_in(data, torch.float32) if codec.lossless else None
        if self._plain is not None:
            check_finite(self._plain)

    def squares(self) -> Tensor | None:
        """Of each ``kernels.BLOCK`` of values, the sum of their squares; None where only decoding would tell."""
        return None if self._packed is None else self._packed.squares()

    def part(self, at: slice) -> Values:
        """The values of one stretch, to be read. Raises ValueError for what only decoding shows to be wrong."""
        if self._packed is not None:
            return self._packed.part(at)
        if self._plain is not None:
            return self._plain[at]
        parts = [self._data[place] for place in _places(self._codec, self._count, at)]
        return self._codec.decode(parts[0] if len(parts) == 1 else b"".join(parts), at.stop - at.start)


def encoded(codec: BlockCodec, parts: Iterable[tuple[slice, Tensor]], count: int) -> memoryview:
    """The bytes of ``count`` values that come a stretch at a time. Raises NotFinite."""
    data = buffer_of(codec.size_bytes(count))
    for at, values in parts:
        left = memory_of(values) if codec.lossless else memoryview(codec.encode(values))
        for place in _places(codec, count, at):
            size = place.stop - place.start
            data[place], left = left[:size], left[size:]
    return data


def encoded_difference(codec: BlockCodec, values: Tensor, less: Tensor) -> Data:
    """The bytes of ``values - less``. Raises NotFinite."""
    count = len(values)
    if codec.lossless:
        return memory_of(torch.sub(values, less, out=room_for(count)))
    if isinstance(codec, NF2) and kernels.available():
        return codec.encode(values, less)
    return encoded(codec, ((at, values[at] - less[at]) for at in stretches(count)), count)


def _places(codec: BlockCodec, count: int, at: slice) -> Iterator[slice]:
    """Where one stretch lies in the bytes of ``count`` values, section by section."""
    section_start = 0
    for size, start, stop in zip(*map(codec.sections, (count, at.start, at.stop)), strict=True):
        yield slice(section_start + start, section_start + stop)
        section_start += size
