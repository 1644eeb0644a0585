"""Top-k sparsification: only the largest values of each block are sent, at 16 bits each.

The fp32 steps of all blocks come first, followed by the entries. An entry has 12 bits for the index within
the block, one for the sign, and three for the magnitude in sevenths of the block's largest. The retained
values of a block are within a small factor of each other, so uniform steps fit better than powers of two.
"""

from dataclasses import dataclass

import torch
from torch import Tensor

from gossamer.training.codecs.codec import (
    BlockCodec,
    bytes_of,
    check_finite,
    check_scales,
    check_size,
    tensor_of,
)

BLOCK = 4096
"""The number of values that a 12-bit index can address."""

_LARGEST = 7
_ROWS = 64
"""Blocks processed at a time, so that intermediate results stay in the cache."""
_FP32_MAX = torch.finfo(torch.float32).max


@dataclass(frozen=True, slots=True)
class TopK(BlockCodec):
    """Keeps one in ``one_in`` values of each block: those of largest magnitude, with ties going to the earliest.

    Blocks are 4096 consecutive values, and a value takes four bits. SparseLoCo (arXiv 2508.15706) instead
    uses 64 x 64 tiles, and two bits with a lookup table.
    """

    one_in: int = 64

    def _entry_count(self, count: int) -> int:
        return -(-count // self.one_in)

    def sections(self, count: int) -> tuple[int, ...]:
        full, rest = divmod(count, BLOCK)
        return 4 * -(-count // BLOCK), 2 * (full * self._entry_count(BLOCK) + self._entry_count(rest))

    def encode(self, values: Tensor) -> bytes:
        full = len(values) // BLOCK * BLOCK
        rows = values[:full].view(-1, BLOCK)
        parts = [self._encode(rows[at : at + _ROWS]) for at in range(0, len(rows), _ROWS)]
        if full < len(values):
            parts.append(self._encode(values[full:].view(1, -1)))
        return bytes_of(*(steps for steps, _ in parts), *(entries for _, entries in parts))

    def _encode(self, rows: Tensor) -> tuple[Tensor, Tensor]:
        length = rows.shape[1]
        # Pack magnitude and index into one integer. There are then no ties, so topk is deterministic.
        ranks = rows.view(torch.int32).bitwise_and(0x7FFFFFFF).long().bitwise_left_shift_(12)
        ranks.bitwise_or_(torch.arange(BLOCK - 1, BLOCK - 1 - length, -1))
        indices = torch.topk(ranks, self._entry_count(length), dim=1, sorted=False).indices.sort(dim=1).values
        selected = rows.gather(1, indices)
        check_finite(selected.flatten())  # Non-finite values rank highest, so they are always selected.
        steps = selected.abs().amax(1) / _LARGEST
        inverse = 1 / steps
        inverse = torch.where(torch.isfinite(inverse), inverse, 0.0)[:, None]
        magnitudes = (selected.abs() * inverse).round_().clamp_(max=_LARGEST).to(torch.int32)
        codes = magnitudes.bitwise_or_((selected < 0).int().bitwise_left_shift_(3))
        return steps, codes.bitwise_left_shift_(12).bitwise_or_(indices.int()).to(torch.uint16)

    def decode(self, data: bytes | memoryview, count: int) -> Tensor:
        """Raises ValueError for a wrong length, an invalid step, or indices that do not ascend."""
        check_size(self, data, count)
        blocks = -(-count // BLOCK)
        steps = tensor_of(data[: 4 * blocks], torch.float32)
        entries = tensor_of(data[4 * blocks :], torch.uint16)
        check_scales(steps, _FP32_MAX / _LARGEST)
        values = torch.zeros(count)
        full = count // BLOCK
        per_block = self._entry_count(BLOCK)
        cut = full * per_block
        self._decode(
            steps[:full], entries[:cut].view(full, per_block), values[: full * BLOCK].view(-1, BLOCK)
        )
        if full < blocks:
            self._decode(steps[full:], entries[cut:].view(1, -1), values[full * BLOCK :].view(1, -1))
        return values

    def _decode(self, steps: Tensor, entries: Tensor, rows: Tensor) -> None:
        if not len(rows):
            return
        entries = entries.to(torch.int32)
        indices, codes = entries & (BLOCK - 1), entries >> 12
        if bool((indices[:, 1:] <= indices[:, :-1]).any()) or int(indices[:, -1].amax()) >= rows.shape[1]:
            raise ValueError("indices that do not ascend or lie beyond the block")
        magnitudes = (codes & 7).to(torch.float32).mul_(steps[:, None])
        rows.scatter_(1, indices.long(), torch.where(codes > 7, -magnitudes, magnitudes))
