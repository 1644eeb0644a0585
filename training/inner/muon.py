"""Newton-Schulz orthogonalization for Muon (Jordan et al. 2024).

The iteration moves a matrix's singular values close to 1 without an SVD. Matrices of equal shape are batched.

Shape suffixes: N matrices, R rows, C columns, R <= C.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from gossamer.training.devices.capabilities import gpu_multiplies_bf16

COEFFICIENTS = (3.4445, -4.7750, 2.0315)
"""Coefficients of x, x^3 and x^5 in the polynomial that each iteration applies to the singular values."""

ITERATIONS = 5

NORM_MIN = 1e-7
"""Lower clamp on the norm that a matrix is divided by, so that a zero matrix stays zero."""

ELEMENTS_AT_ONCE = 1 << 24
"""Elements per batch of matrices, to bound memory. A larger matrix is processed alone."""


@torch.no_grad()
def orthogonalise_(matrices: Sequence[Tensor]) -> Iterator[None]:
    """Replace each matrix in place with a nearly orthogonal one that has the same singular vectors.

    This is a generator that yields after each batch, because a CPU takes up to minutes for a whole model.
    """
    by_shape: dict[torch.Size, list[Tensor]] = defaultdict(list)
    for matrix in matrices:
        wide_RC = matrix.mT if matrix.shape[0] > matrix.shape[1] else matrix
        by_shape[wide_RC.shape].append(wide_RC)
    for shape, group in by_shape.items():
        count = max(1, ELEMENTS_AT_ONCE // shape.numel())
        for start in range(0, len(group), count):
            batch = group[start : start + count]
            for matrix, result in zip(batch, _newton_schulz(torch.stack(batch)), strict=True):
                matrix.copy_(result)
            yield


def operations(shapes: Sequence[tuple[int, ...]], *, in_bf16: bool) -> int:
    """Return the floating-point operations that ``orthogonalise_`` needs for matrices of these ``shapes``."""
    return sum(
        4 * rows**2 * columns + (8 * ITERATIONS - 6) * rows**3
        if _is_wide(rows, columns) and not in_bf16
        else ITERATIONS * (4 * rows**2 * columns + 2 * rows**3)
        for rows, columns in map(sorted, shapes)
    )


def temporary_bytes(shapes: Sequence[tuple[int, ...]]) -> int:
    """Return the memory that it needs for them: up to six fp32 tensors of the largest batch's size."""
    counts = Counter(map(math.prod, shapes))
    return 24 * max(
        (max(size, min(count * size, ELEMENTS_AT_ONCE)) for size, count in counts.items()), default=0
    )


def _is_wide(rows: int, columns: int) -> bool:
    return 2 * columns > 3 * rows


def _newton_schulz(x_NRC: Tensor) -> Tensor:
    """Iterate in bf16 on a GPU that has it, where it is fast and precise enough, and in fp32 elsewhere."""
    x_NRC = x_NRC / torch.linalg.matrix_norm(x_NRC, keepdim=True).clamp(min=NORM_MIN)
    if gpu_multiplies_bf16(x_NRC.device):
        return _iterate(x_NRC.bfloat16())
    return _iterate_squares(x_NRC) if _is_wide(*x_NRC.shape[1:]) else _iterate(x_NRC)


def _iterate(x_NRC: Tensor) -> Tensor:
    first, third, fifth = COEFFICIENTS
    for _ in range(ITERATIONS):
        square_NRR = x_NRC @ x_NRC.mT
        step_NRR = torch.baddbmm(square_NRR, square_NRR, square_NRR, beta=third, alpha=fifth)
        x_NRC = torch.baddbmm(x_NRC, step_NRR, x_NRC, beta=first)
    return x_NRC


def _iterate_squares(x_NRC: Tensor) -> Tensor:
    """Like ``_iterate``, but cheaper for wide matrices. Requires fp32."""
    # Every step is a polynomial in the initial x x^T, so the small square steps can be multiplied together first.
    first, third, fifth = COEFFICIENTS
    square_NRR = x_NRC @ x_NRC.mT
    steps_NRR = None
    for iteration in range(ITERATIONS):
        step_NRR = torch.baddbmm(square_NRR, square_NRR, square_NRR, beta=third, alpha=fifth)
        step_NRR.diagonal(dim1=1, dim2=2).add_(first)
        steps_NRR = step_NRR if steps_NRR is None else step_NRR @ steps_NRR
        if iteration < ITERATIONS - 1:
            square_NRR = step_NRR @ (step_NRR @ square_NRR)
    assert steps_NRR is not None
    return steps_NRR @ x_NRC
