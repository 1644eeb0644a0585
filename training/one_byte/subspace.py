"""The subspace in which a one-byte run trains its adapters.

Each adapted layer has two frozen bases: ``rank`` directions among its inputs, and as many among its outputs. Only the
small core between them is trained (as in LoRA-XS, arXiv 2405.17604), so the weight changes by

    outputs^T @ core @ inputs.

That is an ordinary LoRA adapter with A = inputs and B = outputs^T @ core, divided by LoRA's scaling.

The bases travel in 4 bits. Each is then multiplied by a small matrix that whitens it, which gives all coordinates of
all models about the same effect on the predictions (``training.one_byte.calibration``).

Shape suffixes: L layers, R rank, N the width of a layer's input or output.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from gossamer.common.buffers import Data
from gossamer.training.codecs.plain import FP32
from gossamer.training.codecs.registry import UPDATE_CODECS
from gossamer.training.layout import ParameterLayout
from gossamer.training.models.adapters.lora import ADAPTER
from gossamer.training.models.formats.base_weights import BaseError
from gossamer.training.one_byte.coordinates import padded_size
from gossamer.training.spec.models import LoraSpec

BASIS_CODEC = UPDATE_CODECS["e3m0"]
_A, _B = (f".lora_{side}.{ADAPTER}.weight" for side in "AB")


@dataclass(frozen=True, slots=True)
class AdaptedLayer:
    path: str
    inputs: int
    outputs: int

    @property
    def a_name(self) -> str:
        return self.path + _A

    @property
    def b_name(self) -> str:
        return self.path + _B


@dataclass(frozen=True, slots=True, eq=False)
class Basis:
    """One side of one layer, as it is stored."""

    packed: bytes
    whitening_RR: Tensor


def adapted_layers(layout: ParameterLayout) -> list[AdaptedLayer]:
    """Return the layers that have adapters, sorted by path. A keeper's layout comes from a peer."""
    shapes = {span.name: span.shape for span in layout.spans if len(span.shape) == 2}
    paths = sorted(name.removesuffix(_A) for name in shapes if name.endswith(_A))
    return [
        AdaptedLayer(path, shapes[path + _A][1], shapes[path + _B][0])
        for path in paths
        if path + _B in shapes
    ]


def pack_subspace(inputs: Sequence[Basis], outputs: Sequence[Basis]) -> bytes:
    bases = (basis for pair in zip(inputs, outputs, strict=True) for basis in pair)
    return b"".join(basis.packed + FP32.encode(basis.whitening_RR.flatten()) for basis in bases)


def subspace_bytes(layers: Sequence[AdaptedLayer], rank: int) -> int:
    widths = (width for layer in layers for width in (layer.inputs, layer.outputs))
    return sum(BASIS_CODEC.size_bytes(rank * width) + FP32.size_bytes(rank * rank) for width in widths)


class Subspace:
    """The whitened bases. They, and the adapters that it returns, have the same bits on every machine."""

    def __init__(self, data: Data, layers: Sequence[AdaptedLayer], lora: LoraSpec) -> None:
        """Decode the result of ``pack_subspace``. Raises BaseError."""
        self.layers, self.rank = layers, lora.rank
        self.size = padded_size(len(layers), lora.rank)
        """The length of a vector of coordinates."""
        self.packed = data
        self._rest = memoryview(data)
        try:
            if len(data) != subspace_bytes(layers, lora.rank):
                raise ValueError("its size does not suit the model")
            bases = [(self._read(layer.inputs), self._read(layer.outputs)) for layer in layers]
        except ValueError as error:
            raise BaseError(
                f"the subspace of this run is invalid: {error}",
                why="the run's founder specified exactly these bytes",
                fix="ask for an invite to another run",
            ) from error
        self.inputs = [inputs for inputs, _ in bases]
        self.outputs = [outputs.mul_(lora.rank / lora.alpha) for _, outputs in bases]

    def _read(self, width: int) -> Tensor:
        """Decode the next basis, of shape (R, N)."""
        parts = []
        for codec, columns in ((BASIS_CODEC, width), (FP32, self.rank)):
            size = codec.size_bytes(self.rank * columns)
            parts.append(codec.decode(self._rest[:size], self.rank * columns).view(self.rank, columns))
            self._rest = self._rest[size:]
        if not (basis_RN := _exact_product(parts[1], parts[0])).isfinite().all():
            raise ValueError("a value is not finite")
        return basis_RN

    def cores(self, coordinates: Tensor) -> Tensor:
        """Return a view (L, R, R) of ``coordinates``, without their padding."""
        return coordinates[: len(self.layers) * self.rank**2].view(-1, self.rank, self.rank)

    def adapters(self, coordinates: Tensor) -> dict[str, Tensor]:
        """Return the LoRA matrices for ``coordinates``, by the names of their parameters. Do not modify them."""
        weights = {}
        for layer, inputs, outputs, core in zip(
            self.layers, self.inputs, self.outputs, self.cores(coordinates), strict=True
        ):
            weights[layer.a_name] = inputs
            weights[layer.b_name] = _exact_product(outputs.T, core)
        return weights

    def flat_adapters(self, coordinates: Tensor, layout: ParameterLayout) -> Tensor:
        adapters = self.adapters(coordinates)
        return torch.cat([adapters[span.name].flatten() for span in layout.spans])


def _exact_product(left: Tensor, right: Tensor) -> Tensor:
    """Multiply matrices in a fixed order and without fused operations, so that all CPUs round in the same way."""
    product = torch.zeros(len(left), right.shape[1])
    for column, row in zip(left.T, right, strict=True):
        product += column[:, None] * row
    return product
