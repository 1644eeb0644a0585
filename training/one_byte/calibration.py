"""Chooses the subspace of a one-byte run from the gradients of the base model on the founder's data.

The bases are each layer's leading singular vectors of the gradient G, found by subspace iteration. The adapters do
the multiplications: with B = 0, the gradient of B is G A^T, and with A = 0, the gradient of A is B^T G. No full
gradient is ever stored, and the base model may be quantized or streamed.

Each basis is then whitened with the covariance of the inputs, or of the output gradients, along it. In K-FAC's
approximation (Martens and Grosse, arXiv 1503.05671), that makes each layer's Fisher matrix the identity. A step of
length s then changes the predictions by about s^2 / 2 nats in any model, so one step size suits all.

Shape suffixes: R rank, N the width of a layer's input or output, T tokens.
"""

import itertools
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Literal

import torch
from torch import Tensor, nn

from gossamer.common.errors import GossamerError
from gossamer.training.one_byte.subspace import BASIS_CODEC, Basis, pack_subspace
from gossamer.training.one_byte.subspace_trainer import SubspaceTrainer

Side = Literal["inputs", "outputs"]

ROUNDS: Sequence[tuple[Side, int]] = (("inputs", 1024), ("outputs", 4096), ("inputs", 3072), ("outputs", 512))
"""The basis that each round finds from the other one, and its tokens. The last round only measures a covariance."""
DAMPING, DAMPING_OF_MEAN = 1e-3, 1e-4
"""Added to each variance, as shares of itself and of the mean, so that no direction is stretched without bound."""


def calibrate(model: SubspaceTrainer, seed: int, progress: Callable[[int, int], None]) -> bytes:
    """Return the packed subspace. ``progress`` gets the batches done and their total. Raises GossamerError."""
    generator, rank = torch.Generator().manual_seed(seed), len(model.a[0])
    counts = [-(-tokens // model.task.batch_tokens) for _, tokens in ROUNDS]
    numbers = _counted(sum(counts), progress)
    # Outputs start at random, because random inputs would miss the few directions in which the activations lie.
    packed = [_pack(torch.randn(rank, layer.outputs, generator=generator)) for layer in model.layers]
    measured: dict[Side, list[Basis]] = {}
    for (side, _), count in zip(ROUNDS, counts, strict=True):
        one_round = _Round(model, side, packed)
        for number in itertools.islice(numbers, count):
            one_round.add(number)
        measured[one_round.known] = [*map(Basis, packed, one_round.whitenings(), strict=False)]
        packed = [*map(_pack, one_round.found())]
    return pack_subspace(measured["inputs"], measured["outputs"])


def _counted(total: int, progress: Callable[[int, int], None]) -> Iterator[int]:
    for number in range(total):
        progress(number, total)
        yield number


class _Round:
    """Multiplies the gradient with the ``known`` bases, and measures the covariance along those."""

    @torch.no_grad()
    def __init__(self, model: SubspaceTrainer, side: Side, packed: Sequence[bytes]) -> None:
        self.known: Side = "outputs" if side == "inputs" else "inputs"
        self._model = model
        a, b = [each.data for each in model.a], [each.data.T for each in model.b]
        self._bases, zeroed = (a, b) if self.known == "inputs" else (b, a)
        for basis_RN, data, other in zip(self._bases, packed, zeroed, strict=True):
            basis_RN.copy_(BASIS_CODEC.decode(data, basis_RN.numel()).view(basis_RN.shape))
            other.zero_()
        self._wanted = model.b if self.known == "inputs" else model.a
        model.differentiate(self._wanted)
        self._products = [torch.zeros_like(each, device="cpu") for each in self._wanted]
        self._squares = torch.zeros(len(a), len(a[0]), len(a[0]), device=model.device)
        self._covariances = torch.zeros_like(self._squares, dtype=torch.float64, device="cpu")
        self._batches, self._scale = 0, 1.0

    def add(self, number: int) -> None:
        model = self._model
        step = model.open_step(number)
        with ExitStack() as hooks:
            for index, layer in enumerate(model.layers):
                module = model.task.model.get_submodule(layer.path)
                hooks.enter_context(module.register_forward_hook(partial(self._watch, index)))
            model.backward(step, self._begin)
        count = model.task.batch_tokens if self.known == "inputs" else int(step.target_counts.sum())
        if not self._squares.isfinite().all():
            raise GossamerError(
                "cannot calibrate one-byte mode: the model's gradients are not finite",
                why="its weights are damaged, or it overflows in 16 bits",
                fix='set precision = "fp32" under [train] in the run spec, or choose another model',
            )
        self._covariances += self._squares.cpu().double() / max(1, count)
        self._batches += 1
        for product, parameter in zip(self._products, self._wanted, strict=True):
            assert parameter.grad is not None
            product += parameter.grad.cpu()

    def _begin(self, scale: float) -> None:
        self._scale = scale
        self._squares.zero_()

    def _watch(self, index: int, _: nn.Module, inputs: tuple[Tensor, ...], output: Tensor) -> None:
        """Add to the squares during the backward pass. A forward pass may run twice, if activations are recomputed."""
        if not output.requires_grad:
            return
        along_TR = self._along(index, inputs[0]) if self.known == "inputs" else None

        def add(gradient: Tensor) -> None:
            values_TR = self._along(index, gradient) / self._scale if along_TR is None else along_TR
            with torch.autocast(values_TR.device.type, enabled=False):
                self._squares[index] += values_TR.T @ values_TR

        output.register_hook(add)  # type: ignore[no-untyped-call]

    def _along(self, index: int, values: Tensor) -> Tensor:
        with torch.autocast(values.device.type, enabled=False):
            return values.detach().flatten(0, -2).float() @ self._bases[index].T

    def whitenings(self) -> Iterator[Tensor]:
        """Yield triangular matrices, which keep the leading directions first. An unused layer gets zeros."""
        for covariance in self._covariances / self._batches:
            if not (variances := covariance.diag()).any():
                yield covariance.float()
                continue
            damped = covariance + (DAMPING * variances + DAMPING_OF_MEAN * variances.mean()).diag()
            yield torch.linalg.inv(torch.linalg.cholesky(damped)).float()

    def found(self) -> Iterator[Tensor]:
        """Yield orthonormal bases (R, N), by falling singular value. A layer narrower than R gets rows of zeros."""
        for product in self._products:
            product_RN = product.T if self.known == "inputs" else product
            rows = torch.linalg.svd(product_RN, full_matrices=False).Vh
            yield nn.functional.pad(rows, (0, 0, 0, len(product_RN) - len(rows)))


def _pack(basis_RN: Tensor) -> bytes:
    return BASIS_CODEC.encode(basis_RN.contiguous().flatten())
