"""Two bits a value: a sign, and whether it is one of the block's small values or of its large ones.

Owns NF2. Its levels are those that lose least of normally distributed values (Max, 1960), which updates of weights are
nearly. For any values, what is left out is smaller than what there was, so error feedback brings all of it in the end.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from gossamer.training import kernels
from gossamer.training.codecs.codec import (
    bytes_of,
    check_finite,
    check_scales,
    check_size,
    in_blocks,
    tensor_in,
    told_finite,
)

SMALL, LARGE = 0.4528, 1.5104
"""The levels, and between them the limit, of values with a mean square of 1."""
LIMIT = 0.9816

_LARGEST_SCALE = torch.finfo(torch.float32).max / 2
_ROWS = 512
"""Blocks worked on at a time, so that what is in between stays in the cache."""


@dataclass(frozen=True, slots=True)
class NF2:
    """Normal floats in two bits: the block's scale times 0.4528 or 1.5104, with a sign.

    The scale is the one that comes nearest to the block's values. A byte has four values, the earliest in its lowest
    bits. There is no zero: a block of nothing but zeros has a scale of zero.
    """

    block: int = 256
    lossless = False

    def sections(self, count: int) -> tuple[int, ...]:
        """Four bytes for each block, then a quarter of one for each value."""
        return 4 * -(-count // self.block), -(-count // 4)

    def size_bytes(self, count: int) -> int:
        """A quarter of one for each value and four for each block."""
        return sum(self.sections(count))

    def encode(self, values: Tensor, less: Tensor | None = None) -> bytes:
        """``values``, without ``less`` where that is given. Raises NotFinite."""
        assert less is None or less.shape == values.shape
        if self.block == kernels.BLOCK and kernels.available():
            constants = SMALL, LARGE - SMALL, LIMIT, LARGE**2 - SMALL**2, SMALL**2, _LARGEST_SCALE
            size_bytes = self.size_bytes(len(values))
            return told_finite(kernels.encode("nf2_pack", values, less, *constants, size_bytes=size_bytes))
        rows = in_blocks(values if less is None else values - less, self.block)
        counts = torch.full((len(rows),), float(self.block))
        counts[-1:] -= -len(values) % self.block
        largest = rows.abs().amax(1, keepdim=True)
        check_finite(largest)
        scales = torch.empty(len(rows))
        packed = torch.empty(len(rows), self.block // 4, dtype=torch.uint8)
        for at in range(0, len(rows), _ROWS):
            part = slice(at, at + _ROWS)
            # In proportion to the largest, so that no square is too large or too small for a float.
            sizes = rows[part].abs().div_(largest[part].clamp(min=torch.finfo(torch.float32).tiny))
            mean_square = _sum_by_halves(sizes.square()).div_(counts[part])
            is_large = sizes > mean_square.sqrt_().mul_(LIMIT)[:, None]
            fitted = _fitted(sizes, is_large.float(), counts[part])
            scales[part] = fitted.mul_(largest[part, 0]).clamp_(max=_LARGEST_SCALE)
            codes = is_large.to(torch.uint8).add_(rows[part] < 0, alpha=2)
            # Four codes are moved together as one number, of which the lowest byte is kept.
            quads = codes.view(torch.int32)
            packed[part] = (quads | quads >> 6 | quads >> 12 | quads >> 18).to(torch.uint8)
        return bytes_of(scales, packed.flatten()[: -(-len(values) // 4)])

    def decode(self, data: bytes | memoryview, count: int) -> Tensor:
        """Raises ValueError for another length, and for scales that no values have."""
        if (as_read := self.packed(data, count)) is not None:
            return as_read.unpacked()
        scales, packed = self._read(data, count)
        quads = in_blocks(packed, self.block // 4)
        values = torch.empty(len(scales), self.block)
        for at in range(0, len(scales), _ROWS):
            rows = values[at : at + _ROWS]
            torch.index_select(_QUADS, 0, quads[at : at + _ROWS].flatten().int(), out=rows.view(-1, 4))
            rows.mul_(scales[at : at + _ROWS, None])
        return values.flatten()[:count]

    def packed(self, data: bytes | memoryview, count: int) -> kernels.Packed | None:
        """Raises ValueError as ``decode`` does."""
        if self.block != kernels.BLOCK or not kernels.available():
            return None
        return kernels.Packed(*self._read(data, count), _QUADS, count)

    def _read(self, data: bytes | memoryview, count: int) -> tuple[Tensor, Tensor]:
        check_size(self, data, count)
        at = 4 * -(-count // self.block)
        scales = tensor_in(data[:at], torch.float32)
        check_scales(scales, _LARGEST_SCALE)
        return scales, tensor_in(data[at:], torch.uint8)


def _fitted(sizes: Tensor, is_large: Tensor, counts: Tensor) -> Tensor:
    """By row, the scale whose levels are nearest to the first ``counts`` of ``sizes``: least squares."""
    large = is_large.sum(1)
    product = (_sum_by_halves(sizes) * SMALL).add_(_sum_by_halves(sizes * is_large).mul_(LARGE - SMALL))
    return product.div_(large.mul_(LARGE**2 - SMALL**2).add_(counts * SMALL**2))


def _sum_by_halves(rows: Tensor) -> Tensor:
    """By row, its sum in an order that is the same on every processor; rows are as long as a power of two."""
    while (half := rows.shape[1] // 2) > 0:
        rows = rows[:, :half] + rows[:, half:]
    return rows[:, 0]


_LEVELS = torch.tensor([SMALL, LARGE, -SMALL, -LARGE])
_QUADS = _LEVELS[torch.arange(256)[:, None].bitwise_right_shift(torch.arange(0, 8, 2)).bitwise_and(3)]
"""By byte: its four values."""
