"""A fingerprint of the batches that a program trains on, taken from its updates. No I/O.

The difference between two consecutive updates is mostly the noise of their batches. The fingerprint has a few bits for
each of 64 such differences, so that members match only if their noise is alike step after step. A single direction
would not do: the updates of a model with one output are nearly parallel, whatever its batches.
"""

import functools

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

FIRST_STEP, DIFFERENCES, PLANES = 8, 64, 4
REPEATED_SHARE_MAX = 0.7
"""If more bits repeat those of two steps earlier, they show a trend or an oscillation instead of noise."""


class BatchFingerprint:
    """``latest`` covers the steps from 8, and then those from 128, 256, 512 and so on."""

    def __init__(self) -> None:
        self.latest = b""
        self._start = FIRST_STEP
        self._projections = np.zeros((DIFFERENCES + 1, PLANES))

    def add(self, step: int, update: NDArray[np.float64]) -> None:
        if step > self._start + DIFFERENCES:
            self.latest = _noise_bits(self._projections) or self.latest
            self._start = 1 << step.bit_length()
            self._projections.fill(0.0)
        elif step >= self._start:
            self._projections[step - self._start] += _planes(len(update)) @ update


@functools.lru_cache(maxsize=1)
def _planes(values: int) -> NDArray[np.float64]:
    noise = np.frombuffer(blake3().digest(PLANES * values), np.int8)
    return noise.reshape(PLANES, values).astype(np.float64) + 0.5


def _noise_bits(projections: NDArray[np.float64]) -> bytes:
    pairs = np.diff(projections, axis=0).reshape(-1, 2 * PLANES)
    bits = pairs > np.median(pairs, axis=0)
    return b"" if np.mean(bits[1:] == bits[:-1]) > REPEATED_SHARE_MAX else np.packbits(bits).tobytes()
