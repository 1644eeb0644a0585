"""Chooses the context of a fine-tune from the lengths of its records. No I/O."""

import numpy as np

from gossamer.training.tokens.packing import Integers, pack

MULTIPLE = 128
"""At odd multiples of 64, masked attention can give non-finite gradients on an H100 (PyTorch issue 196678)."""
OUTLIER_SHARE, OUTLIER_FACTOR = 0.01, 2
"""An outlier is among this share of the longest records, and more than this many times as long as all the others."""
FILL_MIN = 0.8
"""The share of the packed sequences that should be data and not padding."""
GROWTH_MAX = 1.5
"""How much longer than necessary the context may become to reach that."""


def needed_context(lengths: Integers, *, free: int) -> int:
    """Return the longest of ``lengths`` that is no outlier. A record of up to ``free`` tokens never is one."""
    ordered = np.sort(lengths)
    usual = ordered[max(0, len(ordered) - 1 - max(1, int(OUTLIER_SHARE * len(ordered))))]
    return int(ordered[ordered <= max(free, OUTLIER_FACTOR * usual)][-1])


def packed_context(lengths: Integers, *, least: int, most: int) -> int:
    """Return the shortest context of at least ``least`` that needs little padding. ``most`` takes precedence."""
    first = min(most, -(-least // MULTIPLE) * MULTIPLE)
    lengths = lengths[lengths <= first]
    if not len(lengths):
        return first

    def fill(context: int) -> float:
        # One sequence is always partly empty, which would dominate in a tiny data set.
        sequences = max(1, len(pack(np.zeros_like(lengths), lengths, context)) - 1)
        return min(FILL_MIN, int(lengths.sum()) / (context * sequences))

    return max(range(first, min(most, int(GROWTH_MAX * first)) + 1, MULTIPLE), key=fill)
