"""Encodes a projected gradient in one byte, and decodes it to an integer parameter change.

Bit 7 is the sign and the low 7 bits q are the magnitude (docs/PROTOCOL.md, "The byte"):

    |p| = clip * 2^((q - 127) / 16)   for q = 1 .. 127,   0 for q = 0

This covers eight octaves in steps of 4.4%, so the rounding error is at most 2.2%. Decoding uses only integer
arithmetic and a table that is part of the protocol, so every machine moves a parameter by the same integer.
Encoding may use floats, because only a probe's author encodes it.
"""

import math
from collections.abc import Sequence
from typing import Literal

STEPS_PER_OCTAVE = 16
SIZE_MAX = 127
SIGN_BIT = 0x80

SIZE_FRACTION_BITS = 30
"""Table magnitudes are fractions of the clip, in units of 2^-30."""

RATE_FRACTION_BITS = 64
"""A rate (step size times clip) is in units of 2^-64."""

ByteTable = Literal["log", "sign"]
"""``log`` is the scale above. ``sign`` maps every non-zero magnitude to the clip."""


def _power_of_two(numerator: int, denominator: int) -> int:
    """Return 2^(numerator / denominator), rounded to the nearest integer. ``denominator`` must be a power of two."""
    guard_bits = 16
    value = 1 << (numerator + guard_bits * denominator)
    while denominator > 1:  # nested integer square roots give the exact integer 2^k-th root
        value = math.isqrt(value)
        denominator //= 2
    return (value + (1 << (guard_bits - 1))) >> guard_bits


_LOG_SIZES = (
    0,
    *(
        _power_of_two(SIZE_FRACTION_BITS * STEPS_PER_OCTAVE + q - SIZE_MAX, STEPS_PER_OCTAVE)
        for q in range(1, SIZE_MAX + 1)
    ),
)

SIZES: dict[ByteTable, Sequence[int]] = {
    "log": _LOG_SIZES,
    "sign": (0, *[1 << SIZE_FRACTION_BITS] * SIZE_MAX),
}


def encode(gradient: float, clip: float, table: ByteTable = "log") -> int:
    """Encode a projected gradient. NaN becomes 0, and magnitudes above ``clip`` are clipped."""
    size = abs(gradient) / clip
    if not size > 0:
        return 0
    sign = SIGN_BIT if gradient < 0 else 0
    if table == "sign" or size >= 1:
        return sign | SIZE_MAX
    q = SIZE_MAX + round(STEPS_PER_OCTAVE * math.log2(size))
    return sign | q if q > 0 else 0


def decode(byte: int, clip: float, table: ByteTable = "log") -> float:
    """Decode a byte to a float, for display only. Weight updates must use ``coefficient``."""
    size = math.ldexp(SIZES[table][byte & SIZE_MAX], -SIZE_FRACTION_BITS) * clip
    return -size if byte & SIGN_BIT else size


def rate_units(step_size: float, clip: float) -> int:
    """Return ``step_size * clip`` in fixed point, for ``coefficient``."""
    return round(math.ldexp(step_size * clip, RATE_FRACTION_BITS))


def coefficient(byte: int, rate: int, exponent: int, table: ByteTable = "log") -> int:
    """Return how far ``byte`` moves a parameter whose direction sign is +1, in units of 2^-exponent.

    This is a descent step, so its sign is opposite to the gradient's. ``rate`` comes from ``rate_units``, and
    0 <= ``exponent`` <= 62. Rounds to nearest, ties away from zero.
    """
    shift = SIZE_FRACTION_BITS + RATE_FRACTION_BITS - exponent
    size = (SIZES[table][byte & SIZE_MAX] * rate + (1 << (shift - 1))) >> shift
    return size if byte & SIGN_BIT else -size
