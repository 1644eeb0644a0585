"""What a quantized format of frozen matrices provides. ``table.py`` lists the formats.

Shape suffixes: N tokens, I inputs, O outputs, R rank.
"""

from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, TypeGuard

import torch
from torch import Tensor

from gossamer.training.devices.capabilities import DeviceCapabilities

type Parts = Mapping[str, Tensor]
"""The tensors that hold one matrix. One of them is called ``weight``."""

type Update = tuple[Tensor, Tensor]
"""Two thin matrices, whose product an adapter adds to that of the frozen one."""

type Rounded = tuple[Tensor, Tensor]
"""Inputs as whole numbers, and the scale of each row."""


@dataclass(frozen=True)
class WeightFormat(ABC):
    """An instance describes one matrix. Equal instances share their compiled code."""

    name: ClassVar[str]
    """Plans, results and a run's precision.json contain it."""
    setting: ClassVar[str]
    """The value of ``base_precision`` that selects it."""
    label: ClassVar[str]
    bytes_per_value: ClassVar[float]
    typical_speed: ClassVar[float]
    """That of both passes, relative to ``speed.RTX_4090``. It stands in for a measurement; see docs/RESULTS.md."""
    rounding_error: ClassVar[float]
    """A bound on the relative error of normally distributed weights."""
    rounds_inputs: ClassVar[bool]
    """If so, the smallest change of an input can move the result by a whole step of that rounding."""

    shape: tuple[int, int]
    """(outputs, inputs)"""

    @abstractmethod
    def parts(self) -> Parts:
        """Return the parts on the ``meta`` device."""

    @abstractmethod
    def encode(self, weight_OI: Tensor) -> Parts: ...

    @abstractmethod
    def decode(self, parts: Parts, dtype: torch.dtype) -> Tensor: ...

    @abstractmethod
    def multiply(self, inputs: Tensor, parts: Parts, update: Update | None, *, transposed: bool) -> Tensor:
        """Return ``inputs_NI @ weight.T``, or if ``transposed`` ``inputs_NO @ weight``, plus the ``update``.

        The compiler must not see a decoded weight, because it would keep that for the backward pass.
        """

    def rounded(self, inputs_NI: Tensor) -> Rounded:
        """Only a format that ``rounds_inputs`` has this and the next. Layers with the same inputs share the result."""
        raise NotImplementedError

    def multiply_rounded(
        self, inputs: Rounded, parts: Parts, update: Update | None, dtype: torch.dtype
    ) -> Tensor:
        raise NotImplementedError

    def infer(self, inputs_NI: Tensor, parts: Parts) -> Tensor:
        """Multiply outside training, where there may be only a few tokens."""
        return self.multiply(inputs_NI, parts, None, transposed=False)

    @staticmethod  # noqa: B027
    def tune(device: torch.device) -> None:
        """Choose the fastest kernels for ``device``, if there is a choice."""

    @staticmethod
    @abstractmethod
    def require() -> None:
        """Import the libraries that the format needs. Raises PretrainedError."""

    @staticmethod
    @abstractmethod
    def suits(machine: DeviceCapabilities) -> bool:
        """Return whether the format may be chosen for ``machine`` without being asked for."""

    @staticmethod
    @abstractmethod
    def temporary_bytes(compute_bytes: int) -> int:
        """Return the bytes per weight that a product needs while it runs."""

    @staticmethod
    @abstractmethod
    def plain_dtype(device_type: str) -> torch.dtype:
        """Return the dtype of the model's other weights."""


@dataclass(frozen=True, slots=True)
class StoredMatrix:
    """A matrix that a checkpoint stores in a format."""

    format: WeightFormat
    parts: Mapping[str, Any]
    """The lazy tensors of ``format.parts()``. The packed weight may be stored under another dtype."""


def is_stored_as(tensor: object, kind: type[WeightFormat]) -> TypeGuard[StoredMatrix]:
    return isinstance(tensor, StoredMatrix) and isinstance(tensor.format, kind)


def with_update(product: Tensor, update: Update | None) -> Tensor:
    return product if update is None else product.addmm_(*update)
