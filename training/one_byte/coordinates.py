"""The integer state of a one-byte run with adapters, and the probes that move it (docs/PROTOCOL.md, "Adapters").

The state has one core of rank x rank coordinates per adapted layer (``training.one_byte.subspace``). A probe is one
byte: a sign, a kind, and the length of a move along a direction of +-1 and 0 that its log and its number determine.

* *Wide* probes sweep over all coordinates. Each word of 64 coordinates has 64 orthogonal directions, the rows of a
  Hadamard matrix with random signs. One sweep can therefore express any change.
* A *narrow* probe has a random direction in the leading corner of every core, where the loss is steepest. That gives
  two forward passes enough signal.

Moves are added in 64-bit integers, which no number of probes that a run allows can overflow.
"""

import math
from collections.abc import Iterator
from functools import reduce

import torch
from torch import Tensor

from gossamer.training.one_byte.directions import SIGNS_PER_WORD, KeySequence, direction_words, signs_of

UNIT = 2.0**-24
"""The value of one integer unit."""
SIGN_BIT, NARROW_BIT, SIZE_MAX = 0x80, 0x40, 0x3F
NARROW_RANK = 2
"""The side of the corner that narrow probes move."""
SWEEP_KEYS = 1 << 63
"""Sweep s takes its signs from direction SWEEP_KEYS + s of the log. Narrow probe n is direction n."""

_CPU = torch.device("cpu")
_SIZES = torch.tensor([0, *((16, 19, 23, 27)[q % 4] << q // 4 for q in range(1, SIZE_MAX + 1))])
"""The length of a move for each magnitude, in units: four steps per octave, from 1e-6 to 0.05."""
_BOUNDS = (_SIZES[1:] + _SIZES[:-1]).double() * (UNIT / 2)
_HADAMARD = reduce(torch.kron, [torch.tensor([[1, 1], [1, -1]])] * 6)


def moves_of(probes: bytes) -> Tensor:
    """Return the signed length of each probe's move, in units."""
    codes = _codes(probes)
    sizes = _SIZES[codes & SIZE_MAX]
    return torch.where(codes & SIGN_BIT != 0, -sizes, sizes)


def _codes(probes: bytes) -> Tensor:
    return torch.tensor(list(probes), dtype=torch.int64)


def _encode(moves: Tensor, kind: int) -> bytes:
    """Round ``moves`` to the nearest lengths. Longer ones are clipped, and NaN becomes 0."""
    sizes = torch.bucketize(moves.double().abs().nan_to_num(0.0), _BOUNDS)
    return bytes((sizes | kind | (moves < 0) * SIGN_BIT).tolist())


class Directions:
    """The directions of one log's probes. Vectors are flat CPU tensors of ``size`` elements, padded to whole words."""

    def __init__(self, run: bytes, log: bytes, *, layers: int, rank: int) -> None:
        self.size = padded_size(layers, rank)
        self._keys = KeySequence(run, log)
        side = min(NARROW_RANK, rank)
        self._corner = torch.arange(layers * rank * rank).view(layers, rank, rank)[:, :side, :side].flatten()
        # Logs begin their sweeps at different words, so that members do not all move the same ones at once.
        self._offset = self._keys.key(SWEEP_KEYS)[0] % (self.size // SIGNS_PER_WORD)

    def change(self, first: int, probes: bytes) -> tuple[Tensor, Tensor]:
        """Return the sums of the wide and of the narrow moves in ``probes``, which are numbered from ``first``."""
        wide, narrow = torch.zeros(2, self.size, dtype=torch.int64)
        moves, is_narrow = moves_of(probes), _codes(probes) & NARROW_BIT != 0
        for index in is_narrow.nonzero().flatten().tolist():
            narrow[self._corner] += moves[index] * self._corner_signs(first + index)
        moves[is_narrow] = 0
        for part, words, signs_WN, rows in self._sweeps(first, len(probes) * bool(moves.any())):
            moves_WN = torch.zeros_like(signs_WN)
            moves_WN.view(-1)[rows] = moves[part]
            wide.view(-1, SIGNS_PER_WORD)[words] += signs_WN * (moves_WN @ _HADAMARD)
        return wide, narrow

    def wide_probes(self, first: int, count: int, wanted: Tensor) -> bytes:
        """Return the probes that move the state as far towards ``wanted`` as their directions allow.

        Directions of different sweeps overlap, so there are fewer than ``count`` if the sweep ends.
        """
        for _, words, signs_WN, rows in self._sweeps(first, count):
            signed_WN = signs_WN * wanted.double().view(-1, SIGNS_PER_WORD)[words]
            return _encode((signed_WN @ _HADAMARD.double()).flatten()[rows] / SIGNS_PER_WORD, 0)
        return b""

    def narrow_direction(self, number: int) -> Tensor:
        """Return the direction of probe ``number`` if it is narrow, scaled to a length of 1."""
        direction = torch.zeros(self.size)
        direction[self._corner] = self._corner_signs(number) / math.sqrt(len(self._corner))
        return direction

    def narrow_probe(self, distance: float) -> bytes:
        """Return the probe that moves the state by ``distance`` along its ``narrow_direction``."""
        return _encode(torch.tensor([distance / math.sqrt(len(self._corner))]), NARROW_BIT)

    def _corner_signs(self, number: int) -> Tensor:
        words = direction_words([self._keys.key(number)], 0, -(-len(self._corner) // SIGNS_PER_WORD), _CPU)
        return signs_of(words)[0, : len(self._corner)].long()

    def _sweeps(self, first: int, count: int) -> Iterator[tuple[slice, Tensor, Tensor, slice]]:
        """Split ``count`` probes by sweep. Yield a part of them, its words, their signs, and its rows in those."""
        words_total, done = self.size // SIGNS_PER_WORD, 0
        while done < count:
            sweep, start = divmod(first + done, self.size)
            taken = min(count - done, self.size - start)
            first_word, first_row = divmod(start, SIGNS_PER_WORD)
            end_word = -(-(start + taken) // SIGNS_PER_WORD)
            words = (torch.arange(first_word, end_word) + self._offset) % words_total
            key = self._keys.key(SWEEP_KEYS + sweep)
            signs = signs_of(direction_words([key], first_word, len(words), _CPU)).view(-1, SIGNS_PER_WORD)
            yield slice(done, done + taken), words, signs.long(), slice(first_row, first_row + taken)
            done += taken


def padded_size(layers: int, rank: int) -> int:
    return -(-layers * rank * rank // SIGNS_PER_WORD) * SIGNS_PER_WORD


def state_bytes(state: Tensor) -> bytes:
    return state.numpy().astype("<i8").tobytes()


def values_of(state: Tensor) -> Tensor:
    return (state.double() * UNIT).float()
