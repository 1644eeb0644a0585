"""The Triton kernels of ``eight_bit.py``. ``torch.compile`` launches them from its own graphs.

``torch._int_mm`` multiplies as fast, but its int32 result would have to be scaled, rotated and added to the adapter's
update in further passes over memory. Tensor cores need both operands contiguous along the sum, so the backward pass
transposes the weight first.

Shape suffixes: N tokens, I inputs, O outputs, P inputs padded to whole blocks.
"""

import math
from typing import NamedTuple

import torch
import triton
import triton.language as tl
from torch import Tensor

from gossamer.training.devices import speed
from gossamer.training.models.formats.eight_bit import BLOCK
from gossamer.training.models.formats.weight_format import Rounded, Update

TURNED_TILE = 128
FEW_ROWS = 32
LINES_MAX = 512
"""The most blocks of a row that fit into a home card's shared memory. A longer row is read twice, in parts."""


class Tile(NamedTuple):
    height: int
    width: int
    depth: int
    warps: int
    stages: int


FOR_FEW_ROWS = Tile(16, 64, 128, warps=4, stages=4)
FOR_HOME_CARDS = Tile(256, 64, 64, warps=8, stages=3)
FOR_HOPPER = Tile(128, 64, 128, warps=4, stages=3)
"""The fastest of nine tiles on an H200, over the products of an 8B model."""
TILES = (
    FOR_HOME_CARDS,
    FOR_HOPPER,
    Tile(128, 64, 64, warps=4, stages=4),
    Tile(128, 128, 64, warps=8, stages=3),
)
TIMED_TOKENS, TIMED_SHAPE, TIMED_RANK = 2048, (4096, 4096), 128
SPEED_UP_MIN = 1.03
"""Another tile must beat the usual one by this factor. A choice by chance would lose the compiled code at restarts."""

_fastest: dict[str, Tile] = {}


def choose_tile(device: torch.device) -> None:
    """Time the tiles on ``device`` once, and use the fastest from now on."""
    if device.type in _fastest:
        return
    left, right = (
        torch.randint(-127, 128, (rows, TIMED_SHAPE[1]), dtype=torch.int8, device=device)
        for rows in (TIMED_TOKENS, TIMED_SHAPE[0])
    )
    scales, out = (
        torch.ones(len(right), device=device),
        left.new_empty(len(left), len(right), dtype=torch.bfloat16),
    )
    update = out.new_ones(len(left), TIMED_RANK), out.new_ones(len(right), TIMED_RANK).T

    def seconds(tile: Tile) -> float:
        try:
            return speed.device_s(lambda: _product(left, scales, right, scales, update, out, tile), device)
        except triton.OutOfResources:
            return math.inf

    usual = tile_of(device)
    _fastest[device.type] = min(
        TILES, key=lambda tile: seconds(tile) * (1 if tile == usual else SPEED_UP_MIN)
    )


def forward(
    rounded_NP: Tensor,
    scales_N: Tensor,
    codes_OP: Tensor,
    scales_O: Tensor,
    update: Update | None,
    dtype: torch.dtype,
) -> Tensor:
    outputs_NO = rounded_NP.new_empty(len(rounded_NP), len(codes_OP), dtype=dtype)
    return _product(rounded_NP, scales_N, codes_OP, scales_O, update, outputs_NO)


def backward(
    gradient_NO: Tensor, codes_OP: Tensor, scales_O: Tensor, update: Update | None, inputs: int
) -> Tensor:
    codes, scales_N = rounded(gradient_NO, scales_O)
    (outputs, padded), depth = codes_OP.shape, codes.shape[1]
    codes_PO, a_RI, a_RP, rank = codes_OP.new_empty(padded, depth), None, None, 0
    if update is not None:
        a_RI, rank = update[1].contiguous(), len(update[1])
        update = update[0], (a_RP := a_RI.new_empty(rank, padded))
    _turn[-(-padded // TURNED_TILE), -(-depth // TURNED_TILE)](
        codes_OP, codes_PO, a_RI, a_RP, outputs, inputs, padded, depth, rank, TURNED_TILE, BLOCK, num_warps=8
    )
    return _product(codes, scales_N, codes_PO, None, update, gradient_NO.new_empty(len(codes), inputs))


def rounded(rows: Tensor, factors: Tensor | None) -> Rounded:
    """Multiply the columns by ``factors``, or else rotate them. Return the rows in INT8, and their scales."""
    count, width = rows.shape
    blocks = -(-width // BLOCK)
    codes = rows.new_empty(count, blocks * BLOCK, dtype=torch.int8)
    scales = rows.new_empty(count, dtype=torch.float32)
    lines = 16
    while lines < min(blocks, LINES_MAX):
        lines *= 2
    warps = min(max(4, lines // 16), 16)
    _round[count,](
        rows.contiguous(),
        factors,
        codes,
        scales,
        width,
        blocks,
        lines,
        -(-blocks // lines),
        BLOCK,
        num_warps=warps,
    )
    return codes, scales


def _product(
    left: Tensor,
    left_scales: Tensor,
    right: Tensor,
    scales: Tensor | None,
    update: Update | None,
    out: Tensor,
    tile: Tile | None = None,
) -> Tensor:
    """Write ``left @ right.T`` to ``out``. Its columns are scaled by ``scales``, or else rotated with the update."""
    (height, width), depth = out.shape, left.shape[1]
    tile = tile or (FOR_FEW_ROWS if height <= FEW_ROWS else tile_of(out.device))
    first, second = (None, None) if update is None else (update[0].contiguous(), update[1])
    rank, strides = (0, (0, 0)) if second is None else (len(second), second.stride())
    _multiply[-(-height // tile.height) * -(-width // (2 * tile.width)),](
        *(left, left_scales, right, scales, first, second, out),
        *(height, width, len(right), depth, rank, strides[0], strides[1]),
        *(tile.height, tile.width, tile.depth if depth % tile.depth == 0 else BLOCK, BLOCK),
        num_warps=tile.warps,
        num_stages=tile.stages,
    )
    return out


def tile_of(device: torch.device) -> Tile:
    is_hopper = device.type == "cuda" and torch.cuda.get_device_properties(device).major == 9
    return _fastest.get(device.type, FOR_HOPPER if is_hopper else FOR_HOME_CARDS)


@triton.jit
def _rotation(SIZE: tl.constexpr, BLOCK: tl.constexpr) -> tl.tensor:
    """Return a square with a Hadamard matrix for each block on its diagonal. An entry's sign is a parity of bits."""
    down, across = tl.arange(0, SIZE)[:, None], tl.arange(0, SIZE)[None, :]
    is_odd = tl.zeros((SIZE, SIZE), tl.int32)
    for bit in tl.static_range(6):  # Taken bit by bit, most of a thread's entries are known to be equal.
        is_odd ^= (down >> bit & 1) & (across >> bit & 1)
    return tl.where(down // BLOCK == across // BLOCK, tl.where(is_odd == 1, -0.125, 0.125), 0.0)


@triton.jit
def _round(
    source: tl.tensor,
    factors: tl.tensor,
    codes: tl.tensor,
    scales: tl.tensor,
    width: tl.tensor,
    blocks: tl.tensor,
    LINES: tl.constexpr,
    PARTS: tl.constexpr,
    BLOCK: tl.constexpr,
) -> None:
    """One program holds a whole row if it can, so that it is read once."""
    row = tl.program_id(0).to(tl.int64)
    source, codes = source + row * width, codes + row * blocks * BLOCK
    columns = tl.arange(0, LINES)[:, None] * BLOCK + tl.arange(0, BLOCK)[None, :]
    if PARTS == 1:
        values = _unrounded(source, factors, columns, width, BLOCK)
        scale = _largest(values) / 127
        _store_rounded(codes, values, scale, columns, blocks * BLOCK)
    else:
        scale = 0.0
        for start in tl.range(0, PARTS * LINES * BLOCK, LINES * BLOCK, num_stages=1):
            scale = tl.maximum(
                scale, _largest(_unrounded(source, factors, start + columns, width, BLOCK)) / 127
            )
        for start in tl.range(0, PARTS * LINES * BLOCK, LINES * BLOCK, num_stages=1):
            values = _unrounded(source, factors, start + columns, width, BLOCK)
            _store_rounded(codes, values, scale, start + columns, blocks * BLOCK)
    tl.store(scales + row, scale)


@triton.jit
def _unrounded(
    source: tl.tensor, factors: tl.tensor, columns: tl.tensor, width: tl.tensor, BLOCK: tl.constexpr
) -> tl.tensor:
    given = tl.load(source + columns, columns < width, 0.0)
    if factors is None:
        values = tl.dot(given, _rotation(BLOCK, BLOCK).to(given.dtype))
    else:
        values = given.to(tl.float32) * tl.load(factors + columns, columns < width, 0.0)
    return values


@triton.jit
def _largest(values: tl.tensor) -> tl.tensor:
    """A maximum would skip NaN, which must reach the output."""
    return tl.max(tl.where(values == values, tl.abs(values), float("inf")))


@triton.jit
def _store_rounded(
    codes: tl.tensor, values: tl.tensor, scale: tl.tensor, columns: tl.tensor, width: tl.tensor
) -> None:
    whole = tl.floor(values * (1 / tl.maximum(scale, 1e-30)) + 0.5)
    tl.store(codes + columns, whole.to(tl.int8), columns < width)


@triton.jit
def _turn(
    codes: tl.tensor,
    transposed: tl.tensor,
    a: tl.tensor,
    rotated: tl.tensor,
    outputs: tl.tensor,
    inputs: tl.tensor,
    padded: tl.tensor,
    depth: tl.tensor,
    RANK: tl.constexpr,
    TILE: tl.constexpr,
    BLOCK: tl.constexpr,
) -> None:
    """Transpose the weight. The first row of programs also rotates the adapter, which would not be worth a launch."""
    across = tl.program_id(0) * TILE + tl.arange(0, TILE)
    down = tl.program_id(1) * TILE + tl.arange(0, TILE)
    is_given = (down[:, None] < outputs) & (across[None, :] < padded)
    tile = tl.load(codes + down[:, None] * padded + across[None, :], is_given, 0)
    is_wanted = (across[:, None] < padded) & (down[None, :] < depth)
    tl.store(transposed + across[:, None] * depth + down[None, :], tl.trans(tile), is_wanted)
    if a is not None and tl.program_id(1) == 0:
        for start in range(0, RANK, 32):
            ranks, columns = start + tl.arange(0, 32)[:, None], across[None, :]
            rows = tl.load(a + ranks * inputs + columns, (ranks < RANK) & (columns < inputs), 0.0)
            turned = tl.dot(rows, _rotation(TILE, BLOCK).to(rows.dtype)).to(rows.dtype)
            tl.store(rotated + ranks * padded + columns, turned, (ranks < RANK) & (columns < padded))


@triton.jit
def _multiply(
    left: tl.tensor,
    left_scales: tl.tensor,
    right: tl.tensor,
    scales: tl.tensor,
    first: tl.tensor,
    second: tl.tensor,
    out: tl.tensor,
    height: tl.tensor,
    WIDTH: tl.constexpr,
    RIGHT_ROWS: tl.constexpr,
    DEPTH: tl.constexpr,
    RANK: tl.constexpr,
    RANK_STRIDE: tl.constexpr,
    COLUMN_STRIDE: tl.constexpr,
    DOWN: tl.constexpr,
    ACROSS: tl.constexpr,
    ALONG: tl.constexpr,
    BLOCK: tl.constexpr,
) -> None:
    """Each program computes two tiles side by side, which share their rows of ``left``.

    With only one product in the loop, Triton 3.8 and 3.9 prefetch its operands, and spill registers on RTX 30 and 40.
    Constant sizes save the registers for addresses.
    """
    tiles_down, tiles_across = tl.cdiv(height, DOWN), tl.cdiv(WIDTH, 2 * ACROSS)
    number = tl.program_id(0)  # Neighbors in time share their operands in the cache.
    row, column = tl.swizzle2d(number // tiles_across, number % tiles_across, tiles_down, tiles_across, 8)
    top = row.to(tl.int64) * DOWN
    down = tl.arange(0, DOWN)[:, None]
    across = column * 2 * ACROSS + tl.arange(0, ACROSS)[None, :]
    is_row, is_near, is_far = down < height - row * DOWN, across < RIGHT_ROWS, across + ACROSS < RIGHT_ROWS
    lefts = left + top * DEPTH + down * DEPTH + tl.arange(0, ALONG)[None, :]
    rights = right + across * DEPTH + tl.arange(0, ALONG)[:, None]
    near, far = tl.zeros((DOWN, ACROSS), tl.int32), tl.zeros((DOWN, ACROSS), tl.int32)
    for _ in range(0, DEPTH, ALONG):
        rows = tl.load(lefts, is_row, 0)
        near = tl.dot(rows, tl.load(rights, is_near, 0), near, out_dtype=tl.int32)
        far = tl.dot(rows, tl.load(rights + ACROSS * DEPTH, is_far, 0), far, out_dtype=tl.int32)
        lefts, rights = lefts + ALONG, rights + ALONG

    row_scales = tl.load(left_scales + top + down, is_row, 0.0)
    near, far = near.to(tl.float32) * row_scales, far.to(tl.float32) * row_scales
    if scales is not None:
        near *= tl.load(scales + across, is_near, 0.0)
        far *= tl.load(scales + across + ACROSS, is_far, 0.0)
    if first is not None:
        for start in range(0, RANK, 16):
            ranks = start + tl.arange(0, 16)
            thins = first + (top + down) * RANK + ranks[None, :]
            wides = second + ranks[:, None] * RANK_STRIDE + across * COLUMN_STRIDE
            thin, is_rank = tl.load(thins, is_row & (ranks[None, :] < RANK), 0.0), ranks[:, None] < RANK
            near = tl.dot(thin, tl.load(wides, is_rank & is_near, 0.0), near)
            far = tl.dot(thin, tl.load(wides + ACROSS * COLUMN_STRIDE, is_rank & is_far, 0.0), far)
    dtype: tl.constexpr = out.dtype.element_ty
    if scales is None:
        rotation = _rotation(ACROSS, BLOCK).to(dtype)
        near, far = tl.dot(near.to(dtype), rotation), tl.dot(far.to(dtype), rotation)
    targets = out + top * WIDTH + down * WIDTH + across
    tl.store(targets, near.to(dtype), is_row & (across < WIDTH))
    tl.store(targets + ACROSS, far.to(dtype), is_row & (across + ACROSS < WIDTH))
