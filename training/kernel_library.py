"""Opens the compiled kernels of ``kernels.c``, in the best variant for this CPU.

The libraries do not use Python's C API, so one build serves every version of Python. This module needs only the
standard library.
"""

import ctypes
import sys
from pathlib import Path

BLOCK = 256
"""Quantization block size: the number of values that share a scale."""
TILE = 1024
"""Values that a kernel processes at a time, sized for the L1 cache. Must equal ``TILE`` in ``kernels.c``."""

FOLDER = Path(__file__).parent
VARIANTS = ("portable", "avx2", "avx512")
"""Each needs more of the CPU than the one before. Only x86-64 has more than the first."""
INTERFACE_VERSION = 4
"""Must equal ``interface_version`` in ``kernels.c``. A checkout may hold a library built from older sources."""

POINTER, COUNT, FLOAT, DOUBLE = ctypes.c_void_p, ctypes.c_int64, ctypes.c_float, ctypes.c_double


class KernelsUnavailable(Exception):
    """The kernels cannot be used. The message says why."""


class Input(ctypes.Structure):
    values: int
    scales: int
    packed: int
    _fields_ = (
        ("values", POINTER),
        ("scales", POINTER),
        ("packed", POINTER),
        ("levels", POINTER),
        ("each", COUNT),
    )

    def advance(self, count: int) -> None:
        """Skip ``count`` values, a multiple of ``BLOCK``."""
        if self.each:
            self.scales += 4 * (count // BLOCK)
            self.packed += count // self.each
        else:
            self.values += 4 * count


class Tally(ctypes.Structure):
    _fields_ = (("spans", POINTER), ("parts", POINTER), ("tensors", COUNT), ("start", COUNT))


_INPUTS, _TALLY = ctypes.POINTER(Input), ctypes.POINTER(Tally)
ARGUMENTS = {
    "nf2_pack": (POINTER, COUNT, POINTER, _TALLY, *[FLOAT] * 7, POINTER, POINTER),
    "sign_pack": (POINTER, COUNT, POINTER, _TALLY, FLOAT, POINTER, POINTER),
    "e3m0_pack": (POINTER, COUNT, POINTER, POINTER),
    "unpack": (_INPUTS, POINTER, COUNT, POINTER),
    "average": (_INPUTS, POINTER, POINTER, ctypes.c_int, DOUBLE, COUNT, *[POINTER] * 4),
    "ordered_squares": (_INPUTS, POINTER, ctypes.c_int, DOUBLE, COUNT, POINTER, COUNT, *[POINTER] * 3),
    "nesterov": (POINTER, _INPUTS, POINTER, COUNT, *[FLOAT] * 3, POINTER, POINTER, _TALLY),
    "rebase": (POINTER, _INPUTS, POINTER, COUNT, *[FLOAT] * 3, POINTER, _INPUTS, ctypes.c_int, POINTER),
    "count_values": (POINTER, _INPUTS, COUNT, _TALLY),
    "subtract": (POINTER, _INPUTS, COUNT, POINTER),
    "squares": (_INPUTS, COUNT, POINTER),
    "perturb": (POINTER, POINTER, COUNT, COUNT, FLOAT, POINTER),
    "move": (POINTER, POINTER, POINTER, COUNT, COUNT, COUNT),
}


def supported_variants() -> tuple[str, ...]:
    """Return the variants that this CPU can run, with the fastest last. Raises KernelsUnavailable."""
    return VARIANTS[: open_variant("portable").best_variant() + 1]


def open_variant(variant: str) -> ctypes.CDLL:
    """Open one library and declare its functions. Raises KernelsUnavailable."""
    file = FOLDER / f"_kernels_{variant}.{'dll' if sys.platform == 'win32' else 'so'}"
    if not file.exists():
        raise KernelsUnavailable("the C kernels were not compiled")
    try:
        library = ctypes.CDLL(str(file))
        if ctypes.c_int.in_dll(library, "interface_version").value != INTERFACE_VERSION:
            raise KernelsUnavailable("the C kernels were compiled from another version of the sources")
        for name, arguments in ARGUMENTS.items():
            getattr(library, name).argtypes = arguments
    except (OSError, AttributeError, ValueError) as error:
        raise KernelsUnavailable(f"the C kernels cannot be loaded: {error}") from error
    library.average.restype = library.count_values.restype = DOUBLE
    return library
