"""A fingerprint of the batches that a program trains on, taken from its updates. No I/O.

The updates of a range of steps are added with signs that cancel their trend, which members have in common. What
remains is the noise of the batches. Members with the same batches get similar bits, even if their weights differ a
little. The ranges double in length.
"""

from __future__ import annotations

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

FIRST_STEP, VALUES_MIN, BITS = 8, 64, 256


class BatchFingerprint:
    def __init__(self) -> None:
        self.latest = b""
        self._end = 2 * FIRST_STEP
        self._sum: NDArray[np.float64] | None = None

    def add(self, step: int, update: NDArray[np.float64]) -> None:
        if step >= self._end:
            if self._sum is not None and np.count_nonzero(self._sum) >= VALUES_MIN:
                self.latest = _sides(self._sum)
            self._end, self._sum = 2 * self._end, None
        if step >= FIRST_STEP:
            signed = -update if step.bit_count() % 2 else update  # The Thue-Morse sequence.
            self._sum = signed if self._sum is None else self._sum + signed


def _sides(values: NDArray[np.float64]) -> bytes:
    """Return on which side of some fixed, random planes ``values`` lies."""
    noise = np.frombuffer(blake3().digest(BITS * len(values)), np.int8).reshape(BITS, len(values))
    return np.packbits((noise + np.float32(0.5)) @ values.astype(np.float32) > 0).tobytes()
