"""NF2: 2-bit quantization, with one bit for the sign and one to choose a small or a large magnitude.

The levels minimize the error for normally distributed values (Max, 1960), and pseudo-gradients are close to
normal. For any input the error is smaller than the input, so error feedback eventually transmits all of it.
"""

from dataclasses import dataclass

import torch
from torch import Tensor

from gossamer.training.codecs.blocks import ROWS_AT_ONCE, DifferenceCodec, sum_by_halves
from gossamer.training.codecs.codec import (
    bytes_of,
    check_finite,
    check_scales,
    in_blocks,
)

SMALL, LARGE = 0.4528, 1.5104
"""The two magnitudes for values with a mean square of 1. ``LIMIT`` is the threshold between them."""
LIMIT = 0.9816
TERNARY_LIMIT = 0.612
"""The best threshold if the small magnitude is zero."""

_LARGEST_SCALE = torch.finfo(torch.float32).max / 2
_LEVELS = torch.tensor([SMALL, LARGE, -SMALL, -LARGE])
_KERNEL_CONSTANTS = SMALL, LARGE - SMALL, LIMIT, LARGE**2 - SMALL**2, SMALL**2, _LARGEST_SCALE


@dataclass(frozen=True)
class NF2(DifferenceCodec):
    """Two bits per value: the block's scale times 0.4528 or 1.5104, with a sign.

    The scale is a least-squares fit. Each byte holds four values, the first in its lowest bits. There is no
    code for zero; an all-zero block gets a scale of zero.

    With ``keeps_zeros``, a block in which only some values are zero is *ternary*: its scale is stored negated, and its
    magnitudes are 0 and 1. Values that no member trains, such as unused rows of an embedding, then never move.
    """

    keeps_zeros: bool = False
    per_byte = 4
    scale_max = _LARGEST_SCALE
    table = _LEVELS[torch.arange(256)[:, None].bitwise_right_shift(torch.arange(0, 8, 2)).bitwise_and(3)]
    kernel = "nf2_pack"

    @property
    def _constants(self) -> tuple[float, ...]:
        return (*_KERNEL_CONSTANTS, TERNARY_LIMIT if self.keeps_zeros else 0.0)

    def _check_scales(self, scales: Tensor) -> None:
        check_scales(scales.abs() if self.keeps_zeros else scales, self.scale_max)

    def _scale(self, levels: Tensor, scales: Tensor) -> None:
        is_ternary = scales < 0
        levels[is_ternary] = levels[is_ternary].trunc()
        levels.mul_(torch.where(is_ternary, -scales, scales)[:, None])

    def _encode_in_torch(self, values: Tensor) -> bytes:
        rows = in_blocks(values, self.block)
        counts = torch.full((len(rows),), float(self.block))
        counts[-1:] -= -len(values) % self.block
        largest = rows.abs().amax(1, keepdim=True)
        check_finite(largest)
        scales = torch.empty(len(rows))
        packed = torch.empty(len(rows), self.block // 4, dtype=torch.uint8)
        for at in range(0, len(rows), ROWS_AT_ONCE):
            part = slice(at, at + ROWS_AT_ONCE)
            scales[part], is_large = self._quantize(rows[part], largest[part, 0], counts[part])
            codes = is_large.to(torch.uint8).add_(rows[part] < 0, alpha=2)
            # View four codes as one int32, shift them together and keep the low byte.
            quads = codes.view(torch.int32)
            packed[part] = (quads | quads >> 6 | quads >> 12 | quads >> 18).to(torch.uint8)
        return bytes_of(scales, packed.flatten()[: -(-len(values) // 4)])

    def _quantize(self, rows: Tensor, largest: Tensor, counts: Tensor) -> tuple[Tensor, Tensor]:
        """Return the scale of each block, and which of its values get the large magnitude."""
        # Normalize by the largest magnitude so that the squares neither overflow nor underflow.
        magnitudes = rows.abs().div_(largest[:, None].clamp(min=torch.finfo(torch.float32).tiny))
        counted = torch.where(largest > 0, rows.count_nonzero(1), counts) if self.keeps_zeros else counts
        is_ternary = counted < counts
        typical = sum_by_halves(magnitudes.square()).div_(counted).sqrt_()
        is_large = magnitudes > typical.mul_(torch.where(is_ternary, TERNARY_LIMIT, LIMIT))[:, None]
        fitted = _fit_scales(magnitudes, is_large.float(), counts)
        ones = is_large[is_ternary]
        fitted[is_ternary] = -sum_by_halves(magnitudes[is_ternary] * ones) / ones.sum(1)
        return fitted.mul_(largest).clamp_(-_LARGEST_SCALE, _LARGEST_SCALE), is_large


def _fit_scales(magnitudes: Tensor, is_large: Tensor, counts: Tensor) -> Tensor:
    """Return each row's least-squares scale for the first ``counts`` of its magnitudes."""
    large = is_large.sum(1)
    product = (sum_by_halves(magnitudes) * SMALL).add_(
        sum_by_halves(magnitudes * is_large).mul_(LARGE - SMALL)
    )
    return product.div_(large.mul_(LARGE**2 - SMALL**2).add_(counts * SMALL**2))
