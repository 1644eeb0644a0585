"""Turns the gradients of LoRA matrices into whitened updates.

A few directions of a layer's inputs and outputs dominate its gradients, and limit the learning rate for all others.
Whitening shrinks them, with moving covariances of the gradient itself: a diagonal and a few leading eigenvectors
along the matrix's width, and a dense matrix along its rank. docs/ALGORITHMS.md has the formulas.

Matrices of equal shape are processed together. Only the periodic eigendecompositions make the host wait for the device.

Shape suffixes: N matrices, R rank, W width, K leading directions.
"""

import math
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal, NamedTuple

import structlog
import torch
from torch import Tensor
from torch.nn import functional as F

from gossamer.training.inner.memory.state_place import VISITING_VALUES, StatePlace

EIGH_SIZE_MAX = 32
"""CUDA batches eigendecompositions up to this size. It limits the leading directions, and the blocks of a high rank."""

REFRESH_STEPS, EARLY_REFRESHES = 8, 4
"""The interval between eigendecompositions, and the number of initial steps that are each followed by one."""

WIDTH_HORIZON, RANK_HORIZON = 50, 10
"""The steps that the covariances average over."""

WIDTH_POWER = 0.75
"""Between whitening (0.5) and the natural gradient (1)."""

DAMPING = 1e-3
"""Added to variances whose mean is 1."""

NEGLIGIBLE = 1e-12
"""The lower clamp on divisors. Smaller state is flushed to zero, because CPUs process denormals slowly."""

STATE_RANGES = {
    "momentum": (-1e6, 1e6),
    "variances": (0.0, 1e12),
    "trace": (0.0, 1e12),
    "sketch": (-1e12, 1e12),
    "basis": (-1e2, 1e2),
    "shrinkage": (0.0, 1.0),
    "rank_covariance": (-1e15, 1e15),
    "rank_whitener": (-1e2, 1e2),
}
"""Training stays far within these bounds."""

LARGE_STATE = ("momentum", "sketch", "basis")
"""The rest always stays on the device."""

SOLVER_DTYPES = {} if torch.version.hip else {"cuda": torch.float64}
"""The eigenvalues' range needs fp64. Only NVIDIA GPUs are relied on for that and for a batched solver."""
SOLVER_TOLERANCE = 1e-4

Side = Literal["A", "B"]

log = structlog.get_logger()

_faulty_solvers: set[torch.device] = set()


class AdapterMatrix(NamedTuple):
    side: Side
    shape: tuple[int, ...]
    """(rank, inputs) for A, and (outputs, rank) for B."""

    @property
    def state_shapes(self) -> dict[str, tuple[int, ...]]:
        rank, width = self.shape if self.side == "A" else self.shape[::-1]
        directions = max(1, min(EIGH_SIZE_MAX, 2 * rank, width // 4))  # A low rank is chosen to save memory.
        return {
            "momentum": self.shape,
            "variances": (1, width),
            "trace": (1, 1),
            "sketch": (directions, width),
            "basis": (directions, width),
            "shrinkage": (1, directions),
            "rank_covariance": (rank, rank),
            "rank_whitener": (rank, rank),
        }


def extra_state(matrices: Iterable[AdapterMatrix]) -> int:
    """Return the number of values by which the state of ``matrices`` exceeds two for each weight."""
    return max(
        0,
        sum(sum(map(math.prod, each.state_shapes.values())) - 2 * math.prod(each.shape) for each in matrices),
    )


def side_of(name: str, shape: Sequence[int]) -> Side | None:
    """Return which matrix of a linear layer's adapter a parameter is, or None if it is neither."""
    match = re.search(r"(?:^|\.)lora_([ab])(?:\.|$)", name.lower())
    if match is None or len(shape) != 2:
        return None
    return "A" if match[1] == "a" else "B"


def check_state(state: Mapping[str, Tensor]) -> str | None:
    """Return why a whitener's ``state`` is invalid, or None."""
    for name, (low, high) in STATE_RANGES.items():
        if state[name].numel() and not low <= state[name].min() <= state[name].max() <= high:
            return f"{name} has an element outside the range from {low:g} to {high:g}"
    return None


def apply_updates(weights: list[Tensor], updates: list[Tensor], rate: float, weight_decay: float) -> None:
    if not weights:
        return
    if weight_decay:
        torch._foreach_mul_(weights, max(0.0, 1 - rate * weight_decay))
    torch._foreach_add_(weights, updates, alpha=-rate)


class Whitener:
    """The whitening state of some matrices on one device. ``state`` and ``steps`` are enough to resume."""

    def __init__(
        self, matrices: Sequence[AdapterMatrix], device: torch.device, place: StatePlace | None = None
    ) -> None:
        self.steps = 0
        self._place = place or StatePlace(device)
        self.state: dict[str, Tensor] = {}
        """Flat fp32 vectors, ordered by the first appearance of each shape, and then by matrix."""
        self.matrix_states: list[dict[str, Tensor]] = [{} for _ in matrices]
        """Each matrix's views of ``state``."""
        groups = list(_equal_matrices(matrices))
        views: list[dict[str, Tensor]] = [{} for _ in groups]
        for name in STATE_RANGES:
            shapes = [(len(indices), *matrix.state_shapes[name]) for matrix, indices in groups]
            sizes = list(map(math.prod, shapes))
            self.state[name] = (self._place if name in LARGE_STATE else StatePlace(device)).zeros(sum(sizes))
            for stacked, part, shape in zip(views, torch.split(self.state[name], sizes), shapes, strict=True):
                stacked[name] = part.view(shape)
        self._stacks = []
        for (matrix, indices), stacked in zip(groups, views, strict=True):
            self._stacks.append(stack := _Stack(matrix.side, indices, **stacked))
            stack.initialize()
            for position, index in enumerate(indices):
                self.matrix_states[index] = {name: view[position] for name, view in stacked.items()}

    def updates(
        self, gradients: Sequence[Tensor], momentum: float, *, are_finite: bool = False
    ) -> list[Tensor]:
        """Take a step, and return what to subtract from each matrix per unit of learning rate.

        The results have an RMS of at most 1. They are views of the state or, if that is on the host, they overwrite
        ``gradients``. A gradient that is not finite counts as zero. A caller that knows that all ``are_finite`` saves a
        pass over them.
        """
        self.steps += 1
        refreshes, grams = self.steps <= EARLY_REFRESHES or self.steps % REFRESH_STEPS == 0, []
        for stack in self._visits(LARGE_STATE):
            own = [gradients[index] for index in stack.indices]
            stack.add(own, self.steps, momentum, are_finite=are_finite)
            if refreshes:
                grams.append(stack.sketch_gram())
                torch.hardshrink(stack.momentum, NEGLIGIBLE, out=stack.momentum)
            if self._place.is_host:
                torch._foreach_copy_(own, stack.momentum.unbind())
        if refreshes:
            self._refresh(grams)
        self._place.settle()
        return list(gradients) if self._place.is_host else [state["momentum"] for state in self.matrix_states]

    def _visits(self, names: Sequence[str]) -> Iterator[_Stack]:
        states = [[getattr(stack, name) for name in names] for stack in self._stacks]
        for tensors, stack in zip(self._place.visits(states), self._stacks, strict=True):
            visiting: dict[str, Any] = dict(zip(names, tensors, strict=True))
            yield replace(stack, **visiting)

    def _refresh(self, grams: Sequence[Tensor]) -> None:
        for stack, (squares, vectors) in zip(
            self._visits(("sketch", "basis")), _eigenpairs(grams), strict=True
        ):
            stack.rotate_basis(squares, vectors)
            torch.hardshrink(stack.basis, NEGLIGIBLE, out=stack.basis)
        covariances = [block for stack in self._stacks for block in _diagonal_blocks(stack.rank_covariance)]
        whiteners = [block for stack in self._stacks for block in _diagonal_blocks(stack.rank_whitener)]
        for whitener, (values, vectors) in zip(whiteners, _eigenpairs(covariances), strict=True):
            relative = values / values.mean(1, keepdim=True)
            whitener.copy_((vectors * (relative + DAMPING).rsqrt()[:, None]) @ vectors.mT)
        for name in ("trace", "rank_covariance"):
            torch.hardshrink(self.state[name], NEGLIGIBLE, out=self.state[name])


@dataclass(frozen=True, slots=True, eq=False)
class _Stack:
    """The state of matrices of one shape and side. Every tensor's first dimension is N."""

    side: Side
    indices: Sequence[int]
    momentum: Tensor
    variances: Tensor
    """Of each position along the width. The rest of the state describes gradients that are standardized by them."""
    trace: Tensor
    sketch: Tensor
    """The product of ``basis`` with the covariance along the width, which is itself too large to store."""
    basis: Tensor
    """Its rows estimate that covariance's leading eigenvectors."""
    shrinkage: Tensor
    """The fraction of a gradient that is removed along each of them."""
    rank_covariance: Tensor
    rank_whitener: Tensor

    def initialize(self) -> None:
        noise_KW = torch.empty(self.basis.shape[1:], dtype=torch.float32, device="cpu")
        noise_KW.normal_(generator=torch.Generator().manual_seed(0))
        self.basis.copy_(F.normalize(noise_KW).to(self.basis.device))
        self.rank_whitener.diagonal(dim1=1, dim2=2).fill_(1.0)

    def add(self, gradients: list[Tensor], step: int, momentum: float, *, are_finite: bool) -> None:
        """Update the covariances with ``gradients``, and add their whitened values to the momentum."""
        weight, rank_weight = (max(2 / (step + 1), 1 / horizon) for horizon in (WIDTH_HORIZON, RANK_HORIZON))
        z_NRW = self._wide(torch.stack(gradients).float())
        scale_N1W = self._standardize_(z_NRW, weight)
        if not are_finite:
            z_NRW.nan_to_num_()
        leading_NRK = z_NRW @ self.basis.mT
        self.sketch.baddbmm_(leading_NRK.mT, z_NRW, beta=1 - weight, alpha=weight / z_NRW.shape[1])
        z_NRW.baddbmm_(leading_NRK * self.shrinkage, self.basis, alpha=-1)
        self.rank_covariance.lerp_(z_NRW @ z_NRW.mT, rank_weight)
        update = self.rank_whitener @ z_NRW if self.side == "A" else z_NRW.mT @ self.rank_whitener
        self._wide(update).mul_(scale_N1W.pow_(2 * WIDTH_POWER - 1))
        norm_N11 = torch.linalg.vector_norm(update.flatten(1), dim=1).clamp_(min=NEGLIGIBLE)[:, None, None]
        self.momentum.mul_(momentum).addcdiv_(
            update, norm_N11, value=(1 - momentum) * update[0].numel() ** 0.5
        )

    def _wide(self, stacked: Tensor) -> Tensor:
        return stacked if self.side == "A" else stacked.mT

    def _standardize_(self, gradient_NRW: Tensor, weight: float) -> Tensor:
        """Scale each matrix to an RMS of 1, and then each column to unit variance. Return the columns' factors."""
        squares_N1W = gradient_NRW.square().mean(1, keepdim=True)
        size_N11 = squares_N1W.mean(2, keepdim=True).clamp_(min=NEGLIGIBLE**2)
        # If a matrix is not finite, neither is its size, and each quotient is 0 or NaN.
        squares_N1W.div_(size_N11).nan_to_num_()
        scale_N1W = self.variances.lerp_(squares_N1W + DAMPING, weight).rsqrt()
        self.trace.lerp_(squares_N1W.div_(self.variances).sum(2, keepdim=True), weight)
        gradient_NRW.mul_(scale_N1W * size_N11.rsqrt())
        return scale_N1W

    def sketch_gram(self) -> Tensor:
        """Damp the sketch, so that directions without any gradient survive, and return its Gram matrix."""
        self.sketch.add_(self.basis, alpha=10 * DAMPING)
        gram_NKK = self.sketch @ self.sketch.mT
        # This exceeds the rounding errors, so nearly dependent rows yield short basis vectors instead of huge ones.
        gram_NKK.diagonal(dim1=1, dim2=2).mul_(1 + 1e-4)
        return gram_NKK

    def rotate_basis(self, squares_NK: Tensor, vectors_NKK: Tensor) -> None:
        """Complete a step of subspace iteration, given the eigenpairs of ``sketch_gram``."""
        values_NK1 = squares_NK.sqrt()[..., None]
        # On macOS 14, PyTorch before 2.14 writes nothing if a product's ``out`` is a slice.
        self.basis.copy_((vectors_NKK.mT / values_NK1) @ self.sketch)
        torch.mul(self.basis, values_NK1, out=self.sketch)
        directions, width = self.basis.shape[1:]
        # The leading eigenvalues are estimates, and their sum can exceed the trace.
        rest_N11 = torch.maximum(self.trace - values_NK1.sum(1, keepdim=True), 0.02 * self.trace)
        typical_N11 = (rest_N11 / max(1, width - directions)).clamp_(min=DAMPING)
        self.shrinkage.copy_(1 - (typical_N11 / values_NK1.mT).clamp_(max=1.0) ** WIDTH_POWER)


def _equal_matrices(matrices: Sequence[AdapterMatrix]) -> Iterator[tuple[AdapterMatrix, list[int]]]:
    by_shape = defaultdict(list)
    for index, matrix in enumerate(matrices):
        by_shape[matrix].append(index)
    for matrix, indices in by_shape.items():
        count = max(1, VISITING_VALUES // math.prod(matrix.shape))
        for start in range(0, len(indices), count):
            yield matrix, indices[start : start + count]


def _diagonal_blocks(square_NRR: Tensor) -> Iterator[Tensor]:
    for start in range(0, square_NRR.shape[1], EIGH_SIZE_MAX):
        block = slice(start, start + EIGH_SIZE_MAX)
        yield square_NRR[:, block, block]


def _eigenpairs(stacks: Sequence[Tensor]) -> list[tuple[Tensor, Tensor]]:
    """Decompose stacks of positive semidefinite matrices, with one call for each size. All eigenvalues are positive."""
    results = {}
    for size in {stack.shape[1] for stack in stacks}:
        chosen = [stack for stack in stacks if stack.shape[1] == size]
        values, vectors = (torch.split(part, list(map(len, chosen))) for part in _eigh(torch.cat(chosen)))
        results[size] = zip(values, vectors, strict=True)
    return [next(results[stack.shape[1]]) for stack in stacks]


def _eigh(matrices: Tensor) -> tuple[Tensor, Tensor]:
    values, vectors = _eigh_on_device(matrices) or torch.linalg.eigh(matrices.cpu().double())
    values = torch.maximum(values, NEGLIGIBLE * (1 + values[:, -1:].abs()))
    return values.float().to(matrices.device), vectors.float().to(matrices.device)


def _eigh_on_device(matrices: Tensor) -> tuple[Tensor, Tensor] | None:
    """Return None if the device has no solver, or if that has ever failed."""
    device = matrices.device
    if device.type not in SOLVER_DTYPES or device in _faulty_solvers:
        return None
    matrices = matrices.to(SOLVER_DTYPES[device.type])
    try:
        values, vectors = torch.linalg.eigh(matrices)
        if _are_eigenpairs(matrices, values, vectors):
            return values, vectors
        reason = "its eigenvectors are wrong"
    except RuntimeError as error:  # Also if its workspace does not fit.
        reason = str(error)[:200]
    _faulty_solvers.add(device)
    log.warning(f"an eigendecomposition failed on {device}: the CPU computes them from now on", reason=reason)
    return None


def _are_eigenpairs(matrices_NKK: Tensor, values_NK: Tensor, vectors_NKK: Tensor) -> bool:
    skew_NKK = vectors_NKK.mT @ vectors_NKK
    skew_NKK.diagonal(dim1=1, dim2=2).sub_(1)
    residual_NKK = matrices_NKK @ vectors_NKK - vectors_NKK * values_NK[:, None]
    residual_NKK /= values_NK[:, -1:, None].clamp(min=NEGLIGIBLE)
    return bool((skew_NKK.abs() + residual_NKK.abs()).max() <= SOLVER_TOLERANCE)
