"""Muon's step (Jordan et al. 2024): the momentum of a matrix made orthogonal, so that it moves in all directions alike.

Owns the Newton-Schulz iteration, which brings the singular values of a matrix close to 1 without finding them. Equal
shapes are worked on together. Holds no state: momentum and learning rates are those of ``training.inner.optimizers``.

Shape suffixes: N matrices, R rows, C columns, R <= C.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

import torch
from torch import Tensor

COEFFICIENTS = (3.4445, -4.7750, 2.0315)
"""Of x, x^3 and x^5, which singular values go through in an iteration."""

ITERATIONS = 5

NORM_MIN = 1e-7
"""A matrix with a smaller norm is not stretched further, so that zero stays zero."""

ELEMENTS_AT_ONCE = 1 << 24
"""Numbers in a batch of matrices, unless one has more: bounds the memory that a step needs."""


@torch.no_grad()
def orthogonalise_(matrices: Sequence[Tensor]) -> None:
    """Replace each matrix by an almost orthogonal one with the same singular vectors."""
    alike: dict[torch.Size, list[Tensor]] = defaultdict(list)
    for matrix in matrices:
        wide_RC = matrix.mT if matrix.shape[0] > matrix.shape[1] else matrix
        alike[wide_RC.shape].append(wide_RC)
    for shape, group in alike.items():
        count = max(1, ELEMENTS_AT_ONCE // shape.numel())
        for start in range(0, len(group), count):
            batch = group[start : start + count]
            for matrix, result in zip(batch, _newton_schulz(torch.stack(batch)), strict=True):
                matrix.copy_(result)


def _newton_schulz(x_NRC: Tensor) -> Tensor:
    """In bf16 on CUDA, whose precision is enough, and in fp32 where bf16 may be slow."""
    x_NRC = x_NRC / torch.linalg.matrix_norm(x_NRC, keepdim=True).clamp(min=NORM_MIN)
    if x_NRC.is_cuda:
        return _iterate(x_NRC.bfloat16())
    rows, columns = x_NRC.shape[1:]
    return _iterate_squares(x_NRC) if 2 * columns > 3 * rows else _iterate(x_NRC)


def _iterate(x_NRC: Tensor) -> Tensor:
    first, third, fifth = COEFFICIENTS
    for _ in range(ITERATIONS):
        square_NRR = x_NRC @ x_NRC.mT
        step_NRR = torch.baddbmm(square_NRR, square_NRR, square_NRR, beta=third, alpha=fifth)
        x_NRC = torch.baddbmm(x_NRC, step_NRR, x_NRC, beta=first)
    return x_NRC


def _iterate_squares(x_NRC: Tensor) -> Tensor:
    """The same from fewer products where matrices are wide: all steps are polynomials in the first x x^T, and are
    multiplied with each other before x. This needs fp32."""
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
