"""Fixed-point weights for one-byte mode.

Each trained parameter is an int32 in units of a per-tensor power of two (docs/PROTOCOL.md, "The state"). The
base weights are rounded to this grid once. A move adds its coefficient times its direction's sign, modulo
2^32. Integer addition is commutative, associative and invertible, so the state depends only on the set of
applied moves, whatever their order or grouping, and a move can be undone exactly. Float weights are derived
from the state, never the reverse.

The torch implementation assumes two's-complement int32. It sums moves with an fp32 matrix product, which is
exact in any order as long as the sums stay below 2^24.
"""

import math
from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

import torch
from blake3 import blake3
from torch import Tensor

from gossamer.training import kernels
from gossamer.training.one_byte.byte_code import ByteTable, coefficient
from gossamer.training.one_byte.directions import (
    SIGNS_PER_WORD,
    Key,
    block_words,
    direction_words,
    signs_of,
    upload_keys,
    uses_kernels,
)

MAGNITUDE_BITS = 27
"""A tensor's largest base weight is below 2^27 units: fine enough for the smallest move, with 16-fold headroom."""

EXPONENT_MAX = 62

MOVES_AT_ONCE = 64
BLOCK_WORDS = 8192
"""Words generated at a time across all directions on a CPU. Their signs take 2 MiB in fp32 and fit in a cache."""

BLOCK_WORDS_EACH = 4096
"""Words generated at a time per direction on a CPU. Their signs take 1 MiB in int32."""

FEW_MOVES = 8
"""Up to this many moves, adding them one by one is faster than a matrix product."""

_LIMB_BITS = 11
_LIMBS = 3
"""Coefficients (modulo 2^32) are split into limbs that fit in TF32, and of which 2^13 sum to less than 2^24."""


@dataclass(frozen=True, slots=True)
class Move:
    """One probe's effect on the state: its direction, its byte, and the rate at its clock (see ``rate_units``)."""

    key: Key
    byte: int
    rate: int


@dataclass(frozen=True, slots=True)
class GridSpan:
    """One tensor's range in the flat state. A parameter equals its integer times 2^-exponent."""

    name: str
    shape: tuple[int, ...]
    start: int
    stop: int
    exponent: int


class Grid:
    """The layout of the flat state: trained tensors sorted by name, each aligned to a 64-element direction word."""

    def __init__(self, spans: Sequence[GridSpan]) -> None:
        self.spans = tuple(spans)
        self.words = -(-self.spans[-1].stop // SIGNS_PER_WORD)

    @classmethod
    def for_weights(cls, weights: Mapping[str, Tensor]) -> Grid:
        """Compute the grid for base ``weights``. Raises ValueError if a weight is non-finite or too large."""
        spans = []
        start = 0
        for name, tensor in sorted(weights.items()):
            stop = start + tensor.numel()
            spans.append(GridSpan(name, tuple(tensor.shape), start, stop, _exponent(name, tensor)))
            start = -(-stop // SIGNS_PER_WORD) * SIGNS_PER_WORD
        return cls(spans)

    @property
    def size(self) -> int:
        """The number of elements in the flat state, including alignment padding."""
        return self.words * SIGNS_PER_WORD

    @cached_property
    def digest(self) -> bytes:
        """BLAKE3 hash of the grid. Two states are comparable exactly if their grids' digests are equal."""
        rows = (f"{span.name} {'x'.join(map(str, span.shape))} {span.exponent}\n" for span in self.spans)
        return blake3("".join(rows).encode()).digest()

    @cached_property
    def runs(self) -> tuple[tuple[int, int, int], ...]:
        """Ranges of adjacent tensors that share an exponent, as (first word, end word, exponent)."""
        runs: list[tuple[int, int, int]] = []
        for span in self.spans:
            first, end = span.start // SIGNS_PER_WORD, -(-span.stop // SIGNS_PER_WORD)
            if runs and runs[-1][2] == span.exponent:
                first = runs.pop()[0]
            runs.append((first, end, span.exponent))
        return tuple(runs)

    def runs_within(self, first: int, end: int) -> Iterator[tuple[int, int, int]]:
        """Yield the ``runs`` that overlap words ``first`` to ``end``, clipped to that range."""
        at = bisect_right(self.runs, first, key=lambda run: run[1])
        while at < len(self.runs) and self.runs[at][0] < end:
            start, stop, exponent = self.runs[at]
            yield max(start, first), min(stop, end), exponent
            at += 1

    def views(self, values: Tensor) -> dict[str, Tensor]:
        return {span.name: values[span.start : span.stop].view(span.shape) for span in self.spans}


class IntegerState:
    """A node's fixed-point weights: an int32 vector of ``grid.size`` elements, on any device."""

    def __init__(self, grid: Grid, values: Tensor) -> None:
        self.grid = grid
        self.values = values

    @classmethod
    def rounded(cls, weights: Mapping[str, Tensor], device: torch.device) -> IntegerState:
        """Round fp32 base weights to their grid, ties to even."""
        grid = Grid.for_weights(weights)
        state = cls(grid, torch.zeros(grid.size, dtype=torch.int32, device=device))
        views = grid.views(state.values)
        for span in grid.spans:
            exact = weights[span.name].to("cpu", torch.float64) * math.ldexp(1.0, span.exponent)
            views[span.name].copy_(exact.round())
        return state

    def add(self, moves: Sequence[Move], table: ByteTable = "log") -> None:
        self._move(moves, table, 1)

    def subtract(self, moves: Sequence[Move], table: ByteTable = "log") -> None:
        self._move(moves, table, -1)

    def _move(self, moves: Sequence[Move], table: ByteTable, sign: int) -> None:
        for keys, coefficients in self._grouped(moves, table, sign):
            if not uses_kernels(self.values.device):
                self._move_in_torch(keys, coefficients)
                continue
            for first, end, exponent in self.grid.runs:
                slot = self.values[first * SIGNS_PER_WORD : end * SIGNS_PER_WORD]
                kernels.move(slot, keys, coefficients[exponent], first)

    def _move_in_torch(self, keys: Sequence[Key], coefficients: Mapping[int, Sequence[int]]) -> None:
        few = len(keys) <= FEW_MOVES
        device = self.values.device
        words_at_once = block_words(min(BLOCK_WORDS // len(keys), BLOCK_WORDS_EACH), device)
        keys_R2 = upload_keys(keys, device)
        limbs = {exponent: _limbs(row, device) for exponent, row in coefficients.items()}
        for word in range(0, self.grid.words, words_at_once):
            count = min(words_at_once, self.grid.words - word)
            signs_RN = signs_of(direction_words(keys_R2, word, count, device))
            signs_RN = signs_RN.int() if few else signs_RN.float()
            for first, end, exponent in self.grid.runs_within(word, word + count):
                slot = self.values[first * SIGNS_PER_WORD : end * SIGNS_PER_WORD]
                part_RN = signs_RN[:, (first - word) * SIGNS_PER_WORD : (end - word) * SIGNS_PER_WORD]
                if few:
                    for total, signs_N in zip(coefficients[exponent], part_RN, strict=True):
                        slot.add_(signs_N, alpha=_wrapped(total))
                else:
                    for i, limb_N in enumerate((limbs[exponent] @ part_RN).to(torch.int32)):
                        slot.add_(limb_N, alpha=1 << _LIMB_BITS * i)

    def _grouped(
        self, moves: Sequence[Move], table: ByteTable, sign: int
    ) -> Iterator[tuple[list[Key], dict[int, list[int]]]]:
        """Yield batches of distinct keys, with their summed coefficients for each exponent of the grid."""
        exponents = {exponent for _, _, exponent in self.grid.runs}
        sums: dict[Key, dict[int, int]] = {}
        for move in moves:
            totals = sums.setdefault(move.key, dict.fromkeys(exponents, 0))
            for exponent in exponents:
                totals[exponent] += sign * coefficient(move.byte, move.rate, exponent, table)
        keys = list(sums)
        for start in range(0, len(keys), MOVES_AT_ONCE):
            batch = keys[start : start + MOVES_AT_ONCE]
            yield batch, {exponent: [sums[key][exponent] for key in batch] for exponent in exponents}

    def derive(self, weights: Tensor) -> None:
        """Write the state to flat fp32 ``weights``. Rounds to nearest, ties to even, on every device."""
        weights.copy_(self.values)
        for first, end, exponent in self.grid.runs:
            weights[first * SIGNS_PER_WORD : end * SIGNS_PER_WORD].mul_(math.ldexp(1.0, -exponent))

    def digest(self) -> bytes:
        """Return the state hash: BLAKE3 of the grid and all little-endian integers."""
        hasher = blake3(self.grid.digest)
        for part in self._parts():
            hasher.update(part)
        return hasher.digest()

    def to_bytes(self) -> bytes:
        """Return all integers, little-endian, with tensors sorted by name."""
        return b"".join(self._parts())

    def load_bytes(self, data: bytes) -> None:
        """Load the output of ``to_bytes``. Raises ValueError if the size is wrong."""
        if len(data) != 4 * sum(span.stop - span.start for span in self.grid.spans):
            raise ValueError(f"{len(data)} bytes are not a state of this model")
        numbers = torch.frombuffer(bytearray(data), dtype=torch.int32)
        at = 0
        for span in self.grid.spans:
            count = span.stop - span.start
            self.values[span.start : span.stop].copy_(numbers[at : at + count])
            at += count

    def _parts(self) -> Iterator[memoryview]:
        values = self.values.cpu()
        for span in self.grid.spans:
            yield values[span.start : span.stop].numpy().data.cast("B")


def _exponent(name: str, tensor: Tensor) -> int:
    largest = float(tensor.abs().max())
    if not math.isfinite(largest):
        raise ValueError(f"{name} has an element that is not finite")
    bits = math.frexp(largest)[1] if largest else 0
    if bits > MAGNITUDE_BITS:
        raise ValueError(f"{name} has an element of {largest:g}; magnitudes must be below 2^{MAGNITUDE_BITS}")
    return max(0, min(EXPONENT_MAX, MAGNITUDE_BITS - bits))


def _limbs(coefficients: Sequence[int], device: torch.device) -> Tensor:
    """Split coefficients modulo 2^32 into fp32 limbs (limbs, R), least significant first."""
    mask = (1 << _LIMB_BITS) - 1
    rows = [[(c % (1 << 32)) >> (_LIMB_BITS * i) & mask for c in coefficients] for i in range(_LIMBS)]
    return torch.tensor(rows, dtype=torch.float32).to(device)


def _wrapped(value: int) -> int:
    return (value + (1 << 31)) % (1 << 32) - (1 << 31)
