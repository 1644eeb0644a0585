"""Normal samples that are the same on all machines. PyTorch's own depend on the CPU's vector instructions."""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from statistics import NormalDist
from typing import Any

import numpy as np
import torch
from blake3 import blake3
from torch import Tensor
from torch.overrides import TorchFunctionMode

LEVELS = 1 << 16
"""Two random bytes select one of this many quantiles, which reach 4.3 standard deviations."""
BLOCK_VALUES = 1 << 20
"""Limits the temporary memory for a large tensor."""


class PortableNormal(TorchFunctionMode):
    """While it is active, ``Tensor.normal_`` and ``nn.init.normal_`` take their values from a hash of ``seed``.

    Each shape and distribution has its own stream, so a library may add or reorder other draws without an effect.
    """

    def __init__(self, seed: int) -> None:
        super().__init__()
        self._seed = seed
        self._draws: Counter[str] = Counter()
        normal = NormalDist()
        quantiles = [normal.inv_cdf((level + 0.5) / LEVELS) for level in range(LEVELS)]
        # Rounding to fp32 hides differences between the platforms' logarithms.
        self._quantiles = np.array(quantiles, dtype=np.float32)

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: object,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        # transformers wraps the functions of nn.init, so only the name identifies them.
        call = self._fill if getattr(func, "__name__", "") == "normal_" else func
        return call(*args, **(kwargs or {}))

    def _fill(self, tensor: Tensor, mean: float = 0.0, std: float = 1.0, generator: object = None) -> Tensor:
        kind = f"{tuple(tensor.shape)} {mean:.6g} {std:.6g}"
        stream = blake3(f"{self._seed} {kind} {self._draws[kind]}".encode())
        self._draws[kind] += 1
        levels = self._quantiles * np.float32(std) + np.float32(mean)
        values = np.empty(tensor.numel(), dtype=np.float32)
        for start in range(0, len(values), BLOCK_VALUES):
            block = values[start : start + BLOCK_VALUES]
            block[:] = levels[np.frombuffer(stream.digest(2 * len(block), seek=2 * start), dtype="<u2")]
        tensor.detach().copy_(torch.from_numpy(values).view(tensor.shape))
        return tensor
