"""One bit per value: its sign, times the mean magnitude of its block (Seide et al., 2014).

This keeps 64% of the variance of normally distributed values. The error is always smaller than the input, so error
feedback eventually transmits all of it.
"""

import numpy as np
import torch
from torch import Tensor

from gossamer.training.codecs.blocks import DifferenceCodec, sum_by_halves
from gossamer.training.codecs.codec import bytes_of, check_finite, check_scales, in_blocks

SCALE_ROUNDING = 2.0**-20
"""A bound on the relative rounding error of a block's scale."""


class Signs(DifferenceCodec):
    """A set bit is minus the block's scale, and a clear bit is the scale. The first value is a byte's lowest bit.

    A block in which only some values are zero is *one-sided*, so that values which no member trains never move. It
    carries either its positive or its negative values, as set bits, and a clear bit is zero. Its scale is stored
    negated, and the scale's lowest bit is set if the values are the negative ones.
    """

    per_byte = 8
    scale_max = 2.0**126
    table = 1.0 - 2.0 * torch.arange(256)[:, None].bitwise_right_shift(torch.arange(8)).bitwise_and(1)
    kernel = "sign_pack"

    @property
    def _constants(self) -> tuple[float, ...]:
        return (self.scale_max / 2,)  # The lowest bit may still be set.

    def _check_scales(self, scales: Tensor) -> None:
        check_scales(scales.abs(), self.scale_max)

    def _scale(self, levels: Tensor, scales: Tensor) -> None:
        bits = scales.view(torch.int32)
        is_one_sided = bits < 0
        if_set = torch.where(is_one_sided & (bits & 1 == 1), scales, -scales)
        if_clear = torch.where(is_one_sided, 0.0, scales)
        levels.copy_(torch.where(levels < 0, if_set[:, None], if_clear[:, None]))

    def _encode_in_torch(self, values: Tensor) -> bytes:
        check_finite(values)
        rows = in_blocks(values, self.block)
        counts = torch.full((len(rows),), self.block)
        counts[-1:] -= -len(values) % self.block
        sizes = rows.abs().div_(self.block)  # Their sum cannot overflow.
        scales = self._mean(sum_by_halves(sizes), counts)
        is_set = rows < 0
        nonzero = rows.count_nonzero(1)
        is_one_sided = (nonzero > 0) & (nonzero < counts)
        scales[is_one_sided], is_set[is_one_sided] = self._one_side(rows[is_one_sided], sizes[is_one_sided])
        codes = np.packbits(is_set.flatten()[: len(values)].numpy(), bitorder="little")
        return bytes_of(scales) + codes.tobytes()

    def _one_side(self, rows: Tensor, sizes: Tensor) -> tuple[Tensor, Tensor]:
        """Return the stored scales and the bits for the side of each block that has the larger sum."""
        above = sum_by_halves(sizes * (rows > 0))
        below = sum_by_halves(sizes * (rows < 0))
        is_negative = below > above
        is_set = torch.where(is_negative[:, None], rows < 0, rows > 0)
        scales = -self._mean(torch.maximum(above, below), is_set.sum(1).clamp(min=1))
        return (scales.view(torch.int32) & ~1 | is_negative).view(torch.float32), is_set

    def _mean(self, sums: Tensor, counts: Tensor) -> Tensor:
        return (sums / (counts / self.block)).clamp_(max=self._constants[0])
