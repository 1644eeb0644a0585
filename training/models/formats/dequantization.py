"""Dequantizes MXFP4 and FP8 tensors to bf16 on any device.

Bytes are looked up in tables, because many devices lack these dtypes. Tensors are converted in blocks, which bounds the
temporary memory.
"""

import functools
import itertools
from collections.abc import Sequence

import structlog
import torch
from torch import Tensor

from gossamer.training.devices.agreement import reason_of
from gossamer.training.models.definition.pretrained_config import FP8_BLOCK

FP4_MAGNITUDES = (0.0, 0.5, 1.0, 1.5, 2.0, 3.0, 4.0, 6.0)
EXPONENT_BIAS = 127
FP8_ROWS = 8 * FP8_BLOCK
"""The rows that are converted at once."""

log = structlog.get_logger()


def dequantize_mxfp4(blocks: Tensor, scales: Tensor) -> Tensor:
    """Return (experts, inputs, outputs) for the bytes ``blocks`` (experts, outputs, blocks, 16) and their exponents."""
    experts, outputs, count, size = blocks.shape
    pairs, powers, _ = _tables(blocks.device)
    result = torch.empty(experts, 2 * count * size, outputs, dtype=torch.bfloat16, device=blocks.device)
    for weights, codes, exponents in zip(result, blocks, scales, strict=True):
        values = _look_up(pairs, codes).view(torch.bfloat16).mul_(_look_up(powers, exponents)[..., None])
        weights.copy_(values.view(outputs, -1).T)
    return result


def dequantize_fp8(codes: Tensor, scales: Tensor) -> Tensor:
    """``codes`` are the bytes of matrices in E4M3. Each matrix has one scale, or one for each square block."""
    *stack, rows, columns = codes.shape
    grid = scales.float().expand(*stack, -(-rows // FP8_BLOCK), -(-columns // FP8_BLOCK))
    result = torch.empty(codes.shape, dtype=torch.bfloat16, device=codes.device)
    for index in itertools.product(*map(range, stack)):
        parts = (torch.split(each[index], FP8_ROWS) for each in (result, codes))
        for weights, part, blocks in zip(
            *parts, torch.split(grid[index], FP8_ROWS // FP8_BLOCK), strict=True
        ):
            weights.copy_(_look_up(_tables(codes.device)[2], part).mul_(fp8_scales(blocks, part.shape)))
    return result


def fp8_scales(scales: Tensor, shape: Sequence[int]) -> Tensor:
    """Return the fp32 scale of each value of an FP8 tensor."""
    scales = scales.float()
    for dim in (-1, -2):
        if scales.dim() >= 2 and scales.shape[dim] > 1:
            scales = scales.repeat_interleave(FP8_BLOCK, dim).narrow(dim, 0, shape[dim])
    return scales.expand(*shape)


@functools.cache
def dequantizes_on(device: torch.device) -> bool:
    """Return whether ``device`` gives exactly the CPU's values. Warn if it does not."""
    generator = torch.Generator().manual_seed(0)

    def codes(low: int, high: int, *shape: int) -> Tensor:
        return torch.randint(low, high, shape, dtype=torch.uint8, generator=generator)

    samples = {
        dequantize_mxfp4: (codes(0, 256, 2, 40, 3, 16), codes(110, 135, 2, 40, 3)),
        dequantize_fp8: (
            codes(0, 127, 200, 300) + 128 * codes(0, 2, 200, 300),
            torch.rand(2, 3, generator=generator),
        ),
    }
    try:
        for dequantize, parts in samples.items():
            if not torch.equal(dequantize(*(each.to(device) for each in parts)).cpu(), dequantize(*parts)):
                raise ValueError("the values differ from the CPU's")
    except Exception as error:  # A missing or faulty kernel can raise anything.
        log.warning(
            f"dequantizing on {device} failed its self-test: the CPU does it instead, which is much slower",
            reason=reason_of(error),
        )
        return False
    return True


@functools.cache
def _tables(device: torch.device) -> tuple[Tensor, Tensor, Tensor]:
    """Return what each byte stands for: two FP4 values (as bf16 in one int32), a power of two, and an FP8 value."""
    byte = torch.arange(256)
    fp4 = torch.tensor([*FP4_MAGNITUDES, *(-each for each in FP4_MAGNITUDES)], dtype=torch.bfloat16)
    pairs = torch.stack([fp4[byte % 16], fp4[byte // 16]], dim=1).view(torch.int32).flatten()
    powers = torch.tensor(
        [2.0 ** (each - EXPONENT_BIAS) for each in range(256)], dtype=torch.float64
    ).bfloat16()
    return pairs.to(device), powers.to(device), byte.byte().view(torch.float8_e4m3fn).float().to(device)


def _look_up(table: Tensor, codes: Tensor) -> Tensor:
    return table.index_select(0, codes.flatten().int()).view(codes.shape)
