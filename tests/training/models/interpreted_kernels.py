"""Compares the 8-bit kernels with the reference, in Triton's interpreter. It is chosen before Triton is imported."""

import itertools

import torch

from gossamer.training.devices.agreement import sample
from gossamer.training.models.formats import eight_bit_kernels as kernels
from gossamer.training.models.formats.eight_bit import EightBitFormat

CASES = [
    (1, 70, 200, 0),
    (1, 128, 128, 8),
    (3, 1, 1, 1),
    (33, 130, 64, 40),
    (258, 192, 65, 16),
    (2, 1100, 1090, 0),
]
"""Tokens, outputs, inputs and rank."""
TOLERANCE = 2e-3
"""fp16 rounds the results, and a few values lie halfway between two codes."""


def products(tokens, outputs, inputs, rank, flaw=None):
    weight_format = EightBitFormat((outputs, inputs))
    parts = weight_format.encode(sample(outputs, inputs, seed=0))
    stored = parts["weight"].view(outputs, -1), parts["scales"]
    reduced, a, b = (
        sample(*each, seed=2).half() for each in ((tokens, rank), (rank, inputs), (outputs, rank))
    )
    for transposed, width, thin in ((False, inputs, b.T), (True, outputs, a)):
        rows, update = sample(tokens, width, seed=1).half(), (reduced, thin) if rank else None
        if flaw is not None:
            rows[0], rows[1, 0] = 0, flaw
        actual = (
            kernels.backward(rows, *stored, update, inputs)
            if transposed
            else kernels.forward(*kernels.rounded(rows, None), *stored, update, rows.dtype)
        )
        exact = update and tuple(each.float() for each in update)
        yield actual.float(), weight_format.multiply(rows.float(), parts, exact, transposed=transposed)


def main():
    for tile in kernels.TILES:
        kernels.tile_of = lambda _, tile=tile: tile
        for case in CASES if tile is kernels.FOR_HOME_CARDS else CASES[3:4]:
            for actual, expected in products(*case):
                assert actual.shape == expected.shape
                assert (actual - expected).norm() <= TOLERANCE * expected.norm(), case
    kernels.LINES_MAX = (
        16  # Rows of over 1,024 values are now read in parts, as those of over 32,768 usually are.
    )
    for actual, expected in products(*CASES[-1]):
        assert (actual - expected).norm() <= TOLERANCE * expected.norm()
    for flaw, size in itertools.product((torch.nan, torch.inf), (64, 1100)):
        for actual, _ in products(3, size, size, 0, flaw):
            assert actual.isfinite().all(1).tolist() == [True, False, True], "an overflow must be noticed"
            assert not actual[0].any()
    print("all agree")


if __name__ == "__main__":
    main()
