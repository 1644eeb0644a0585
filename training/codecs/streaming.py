"""Encoding and decoding in large blocks, so that memory use does not grow with the tensor.

This relies on two properties. A codec's output consists of consecutive sections, each in the order of the
values. And ``STREAM_BLOCK`` is a multiple of every quantization block, so a block encodes to the same bytes
alone as within the whole tensor.
"""

import math
from collections.abc import Iterable, Iterator, Sequence

import torch
from torch import Tensor

from gossamer.common.buffers import Data, allocate_buffer
from gossamer.training.codecs.blocks import DifferenceCodec
from gossamer.training.codecs.codec import BlockCodec, check_finite, check_size, memory_of, tensor_in
from gossamer.training.kernels import Values, as_tensor
from gossamer.training.moments import MomentAccumulator
from gossamer.training.pooled_tensors import pooled_empty

STREAM_BLOCK = 1 << 19
"""Values per block: enough to amortize call overhead, few enough to stay in the CPU cache."""


def block_slices(count: int) -> Iterator[slice]:
    for start in range(0, count, STREAM_BLOCK):
        yield slice(start, min(start + STREAM_BLOCK, count))


class EncodedValues:
    """``count`` encoded values that can be decoded block by block. Raises ValueError for invalid bytes."""

    def __init__(self, codec: BlockCodec, data: Data, count: int) -> None:
        check_size(codec, data, count)
        self._codec = codec
        self.data = memoryview(data)
        self._count = count
        self._packed = codec.packed(data, count)
        self._plain = tensor_in(data, torch.float32) if codec.lossless else None
        if self._plain is not None:
            check_finite(self._plain)

    def squares(self) -> Tensor | None:
        """Return the sum of squares of each ``kernels.BLOCK`` values, or None if that would require decoding."""
        return None if self._packed is None else self._packed.squares()

    def norm(self) -> float:
        """Return the Euclidean norm. Its last digits depend on the CPU. Raises ValueError for invalid bytes."""
        if (squares := self.squares()) is not None:
            return math.sqrt(squares.sum().item())
        return math.hypot(*(as_tensor(self.part(at)).norm().item() for at in block_slices(self._count)))

    def slices(self) -> Iterable[slice]:
        """Return the largest parts that can be read with bounded memory: all values, unless they need decoding."""
        is_readable = self._packed is not None or self._plain is not None
        return [slice(0, self._count)] if is_readable else block_slices(self._count)

    def gather(self, parts: Sequence[slice]) -> Tensor:
        """Decode and concatenate some blocks. Raises ValueError for invalid bytes."""
        if self._packed is not None:
            return self._packed.gather(parts)
        return torch.cat([as_tensor(self.part(at)) for at in parts])

    def part(self, at: slice) -> Values:
        """Return one block, read-only. Raises ValueError for errors that only decoding reveals."""
        if self._packed is not None:
            return self._packed.part(at)
        if self._plain is not None:
            return self._plain[at]
        parts = [self.data[byte_range] for byte_range in _byte_ranges(self._codec, self._count, at)]
        return self._codec.decode(parts[0] if len(parts) == 1 else b"".join(parts), at.stop - at.start)


def encode_blocks(codec: BlockCodec, parts: Iterable[tuple[slice, Tensor]], count: int) -> memoryview:
    """Encode ``count`` values that arrive block by block. Raises NotFinite."""
    data = allocate_buffer(codec.size_bytes(count))
    for at, values in parts:
        remaining = memory_of(values) if codec.lossless else memoryview(codec.encode(values))
        for byte_range in _byte_ranges(codec, count, at):
            size = byte_range.stop - byte_range.start
            data[byte_range], remaining = remaining[:size], remaining[size:]
    return data


def encode_difference(
    codec: BlockCodec, values: Tensor, subtrahend: Tensor, accumulator: MomentAccumulator | None = None
) -> Data:
    """Encode ``values - subtrahend``, and feed the subtrahend to ``accumulator``. Raises NotFinite."""
    if isinstance(codec, DifferenceCodec) and codec.has_kernel:
        return codec.encode_difference(
            values, subtrahend, None if accumulator is None else accumulator.counter
        )
    if accumulator is not None:
        accumulator.add(subtrahend)
    count = len(values)
    if codec.lossless:
        return memory_of(torch.sub(values, subtrahend, out=pooled_empty(count)))
    return encode_blocks(codec, ((at, values[at] - subtrahend[at]) for at in block_slices(count)), count)


def _byte_ranges(codec: BlockCodec, count: int, at: slice) -> Iterator[slice]:
    """Yield one block's byte range in each section of the encoding of ``count`` values."""
    section_start = 0
    for size, start, stop in zip(*map(codec.sections, (count, at.start, at.stop)), strict=True):
        yield slice(section_start + start, section_start + stop)
        section_start += size
