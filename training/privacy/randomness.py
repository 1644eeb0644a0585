"""The secret randomness of DP-SGD. Nothing here is seeded, because peers know the run's seed."""

from collections.abc import Callable

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

type Entropy = Callable[[int], bytes]
"""Returns that many random bytes, as ``os.urandom`` does. Only simulations and tests use another."""

NOISE_BLOCK = 1 << 20


def uniform(entropy: Entropy, count: int) -> NDArray[np.float64]:
    """Return values with 52 random bits, strictly between 0 and 1."""
    words: NDArray[np.uint64] = np.frombuffer(entropy(8 * count), "<u8")
    return ((words >> np.uint64(12)).astype(np.float64) + 0.5) * 2.0**-52


def poisson_sample(entropy: Entropy, count: int, rate: float) -> NDArray[np.int64]:
    """Choose each of ``count`` records independently with the probability ``rate``. The result may be empty."""
    return np.flatnonzero(uniform(entropy, count) < rate).astype(np.int64)


def add_gaussian_noise_(values: Tensor, entropy: Entropy, deviation: float) -> None:
    """The noise is drawn and added in fp64, so that the rounded sums do not show the gaps of an fp32 sampler."""
    for block in torch.split(values, NOISE_BLOCK):
        noise = torch.special.ndtri(torch.from_numpy(uniform(entropy, len(block))))
        block.copy_(noise.mul_(deviation).add_(block.cpu()).float())
