"""Block-wise quantization: int8, 4-bit E3M0, and what the codecs of 1, 2 and 4 bits share.

All store the fp32 scales of all blocks, followed by the codes. Each block has its own scale, so an outlier
reduces precision only within that block.
"""

from abc import abstractmethod
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from gossamer.common.buffers import allocate_buffer
from gossamer.training import kernels
from gossamer.training.codecs.codec import (
    BlockCodec,
    NotFinite,
    bytes_of,
    check_finite,
    check_scales,
    check_size,
    in_blocks,
    require_finite,
    tensor_in,
    tensor_of,
)

ROWS_AT_ONCE = 512
"""Blocks processed at a time, so that intermediate results stay in the cache."""

_FP32_MAX = torch.finfo(torch.float32).max
_LARGEST = 127
"""Int8 codes range from -127 to 127; -128 is invalid."""

_LEVELS = torch.tensor([0.0, *(2.0**-power for power in range(6, -1, -1))])
_VALUES = torch.cat([_LEVELS, -_LEVELS])
_PAIRS = torch.stack([_VALUES.repeat(16), _VALUES.repeat_interleave(16)], dim=1)


def sum_by_halves(rows: Tensor) -> Tensor:
    """Sum each row pairwise, in the same order on every CPU. The row length must be a power of two."""
    while (half := rows.shape[1] // 2) > 0:
        rows = rows[:, :half] + rows[:, half:]
    return rows[:, 0]


def _inverse(scales: Tensor) -> Tensor:
    """Return 1 / scale, or 0 if that overflows, so that a nearly zero block encodes as zeros."""
    inverse = 1 / scales
    return torch.where(torch.isfinite(inverse), inverse, 0.0)


@dataclass(frozen=True, slots=True)
class Int8(BlockCodec):
    """Integers from -127 to 127, times a step of 1/127 of the block's largest magnitude.

    The error is at most half a step, or 1/254 of that magnitude. Block-wise quantization follows Dettmers et
    al., arXiv 2110.02861, who use a different code book.
    """

    block: int = 1024

    def sections(self, count: int) -> tuple[int, ...]:
        return 4 * -(-count // self.block), count

    def encode(self, values: Tensor) -> bytes:
        """Round to the nearest code, ties to even. Raises NotFinite."""
        rows = in_blocks(values, self.block)
        steps = rows.abs().amax(1) / _LARGEST
        check_finite(steps)
        codes = (rows * _inverse(steps)[:, None]).round_().clamp_(-_LARGEST, _LARGEST).to(torch.int8)
        return bytes_of(steps, codes.flatten()[: len(values)])

    def decode(self, data: bytes | memoryview, count: int) -> Tensor:
        check_size(self, data, count)
        at = self.sections(count)[0]
        steps, codes = tensor_of(data[:at], torch.float32), tensor_of(data[at:], torch.int8)
        check_scales(steps, _FP32_MAX / _LARGEST)
        if count and int(codes.amin()) < -_LARGEST:
            raise ValueError("an invalid code")
        rows = in_blocks(codes.to(torch.float32), self.block)
        return rows.mul_(steps[:, None]).flatten()[:count]


@dataclass(frozen=True, slots=True)
class SubByteCodec(BlockCodec):
    """Base class of the codecs that pack several values into each byte. Subclasses implement ``encode``."""

    block: int = 256
    per_byte: ClassVar[int]
    scale_max: ClassVar[float]
    table: ClassVar[Tensor]
    """Maps each byte to the bits of its ``per_byte`` unscaled fp32 values."""

    @property
    def has_kernel(self) -> bool:
        return self.block == kernels.BLOCK and kernels.available()

    def sections(self, count: int) -> tuple[int, ...]:
        return 4 * -(-count // self.block), -(-count // self.per_byte)

    def decode(self, data: bytes | memoryview, count: int) -> Tensor:
        if (quantized := self.packed(data, count)) is not None:
            return quantized.unpacked()
        scales, packed = self._read(data, count)
        codes = in_blocks(packed, self.block // self.per_byte)
        values = torch.empty(len(scales), self.block)
        for at in range(0, len(scales), ROWS_AT_ONCE):
            part = slice(at, at + ROWS_AT_ONCE)
            out = values[part].view(self.table.dtype).view(-1, *self.table.shape[1:])
            torch.index_select(self.table, 0, codes[part].flatten().int(), out=out)
            self._scale(values[part], scales[part])
        return values.flatten()[:count]

    def packed(self, data: bytes | memoryview, count: int) -> kernels.PackedValues | None:
        if not self.has_kernel:
            return None
        return kernels.PackedValues(*self._read(data, count), self.table.view(torch.float32), count)

    def _read(self, data: bytes | memoryview, count: int) -> tuple[Tensor, Tensor]:
        check_size(self, data, count)
        at = self.sections(count)[0]
        scales = tensor_in(data[:at], torch.float32)
        self._check_scales(scales)
        return scales, tensor_in(data[at:], torch.uint8)

    def _check_scales(self, scales: Tensor) -> None:
        check_scales(scales, self.scale_max)

    def _scale(self, levels: Tensor, scales: Tensor) -> None:
        levels.mul_(scales[:, None])


class DifferenceCodec(SubByteCodec):
    """A codec whose kernel can subtract while it encodes."""

    kernel: ClassVar[str]

    @property
    @abstractmethod
    def _constants(self) -> tuple[float, ...]:
        """The kernel's own arguments."""

    @abstractmethod
    def _encode_in_torch(self, values: Tensor) -> bytes: ...

    def encode(self, values: Tensor) -> bytes:
        """Raises NotFinite."""
        if not self.has_kernel:
            return self._encode_in_torch(values)
        size_bytes = self.size_bytes(len(values))
        return require_finite(
            kernels.encode(self.kernel, values, None, None, *self._constants, size_bytes=size_bytes)
        )

    def encode_difference(
        self, values: Tensor, subtrahend: Tensor, counter: kernels.MomentCounter | None = None
    ) -> memoryview:
        """Encode ``values - subtrahend`` in one pass, into a pooled buffer. Needs the kernel. Raises NotFinite.

        The same pass feeds the subtrahend to ``counter``.
        """
        assert subtrahend.shape == values.shape
        data = allocate_buffer(self.size_bytes(len(values)))
        tally = None if counter is None else counter.tally
        if not kernels.encode_into(data, self.kernel, values, subtrahend, tally, *self._constants):
            raise NotFinite("a value is not finite")
        return data


class E3M0(SubByteCodec):
    """Four bits per value: a sign, and either 0 or the block's largest magnitude times 1, 1/2, ..., 1/64.

    This is the format of Streaming DiLoCo (arXiv 2501.18512), which does not specify rounding. Here values
    round to the nearest power of two, ties up, and results below 1/64 become 0. The low nibble holds the
    earlier value.
    """

    per_byte = 2
    scale_max = _FP32_MAX
    table = _PAIRS.view(torch.float64).flatten()  # One opaque fp64 is faster to look up than two fp32 values.

    def encode(self, values: Tensor) -> bytes:
        if self.has_kernel:
            size_bytes = self.size_bytes(len(values))
            return require_finite(kernels.encode("e3m0_pack", values, size_bytes=size_bytes))
        rows = in_blocks(values, self.block)
        scales = rows.abs().amax(1)
        check_finite(scales)
        inverse = _inverse(scales)[:, None]
        packed = torch.empty(len(rows), self.block // 2, dtype=torch.uint8)
        for at in range(0, len(rows), ROWS_AT_ONCE):
            part = slice(at, at + ROWS_AT_ONCE)
            bits = (rows[part] * inverse[part]).view(torch.int32)
            # Adding half the mantissa range rounds the exponent to the nearest power of two.
            powers = (bits & 0x7FFFFFFF).add_(1 << 22).bitwise_right_shift_(23).sub_(127 - 7).clamp_(0, 7)
            codes = powers.bitwise_or_((bits >> 28).bitwise_and_(8)).to(torch.uint8)
            torch.bitwise_or(codes[:, 0::2], codes[:, 1::2] << 4, out=packed[part])
        return bytes_of(scales, packed.flatten()[: -(-len(values) // 2)])
