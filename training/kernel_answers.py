"""Known-answer tests of the C kernels, which take about 10 ms and need only the standard library.

Members must compute identical bits. A compiler that fuses a multiplication with an addition, as most do by default on
ARM, would break that without any other sign.
"""

import ctypes
import hashlib
import struct
from collections.abc import Iterator, Sequence
from typing import Any

from gossamer.training.kernel_library import (
    ARGUMENTS,
    BLOCK,
    COUNT,
    DOUBLE,
    FLOAT,
    POINTER,
    TILE,
    Input,
    KernelsUnavailable,
    Tally,
    open_variant,
    supported_variants,
)

KNOWN_DIGESTS = {
    "nf2_pack": "ddd90151f9029f6b",
    "sign_pack": "25a48f9a5cf52520",
    "e3m0_pack": "0f5d6bd6952ebb2b",
    "unpack": "e98ec7f98240a5b4",
    "average": "a4e3d11a34815484",
    "ordered_squares": "56a90e0f57b260c1",
    "nesterov": "89144a23e780fa6f",
    "rebase": "ec332aed8c20e9ee",
    "count_values": "3b96bd8c4b2ddcc4",
    "subtract": "65ef97661529c78a",
    "squares": "03d80af2efc588f9",
    "perturb": "53a3ef8293648f58",
    "move": "98a63a2813f6d32a",
}
"""From a build whose results equal those of the torch fallbacks (tests/training/test_kernels.py)."""

CONSEQUENCE = "merges and one-byte mode use torch instead, which gives the same results more slowly"
REMEDY = "install Gossamer again, or in a checkout: make -B install"

_Results = Iterator[tuple[str, Any]]
"""Each kernel's name with one of its outputs. The next call may overwrite that."""


def load_checked() -> tuple[str, ctypes.CDLL]:
    """Return the fastest variant and its library, if it gives the known answers. Raises KernelsUnavailable."""
    variant = supported_variants()[-1]
    library = open_variant(variant)
    check(library)
    return variant, library


def check(library: ctypes.CDLL) -> None:
    """Raise KernelsUnavailable if a kernel does not give its known answer."""
    found = digests(library, counts=[TILE + BLOCK + 67], magnitudes=[1.0])
    if wrong := [name for name in ARGUMENTS if found[name] != KNOWN_DIGESTS[name]]:
        raise KernelsUnavailable(f"the C kernels give wrong results on this machine ({', '.join(wrong)})")


def digests(library: ctypes.CDLL, counts: Sequence[int], magnitudes: Sequence[float]) -> dict[str, str]:
    """Return a digest of each kernel's outputs, for fixed inputs of every given length and magnitude."""
    hashes = {name: hashlib.sha256() for name in ARGUMENTS}
    for count in counts:
        for magnitude in magnitudes:
            for name, output in _Case(library, count, magnitude).results():
                # Statistics are lists, and are hashed as text because the sign of a NaN depends on the CPU.
                hashes[name].update(repr(output).encode() if isinstance(output, list) else bytes(output))
    return {name: each.hexdigest()[:16] for name, each in hashes.items()}


def _array(kind: Any, values: Sequence[float]) -> Any:
    return (kind * len(values))(*values)


def _vector(seed: int, count: int, magnitude: float) -> Any:
    """Return pseudo-random fp32 values. Every second block contains zeros."""
    numbers = struct.unpack(f"<{count}i", hashlib.shake_128(bytes([seed])).digest(4 * count))
    unit = magnitude / (1 << 30)
    return _array(FLOAT, [0.0 if at & BLOCK and at % 7 == 0 else n * unit for at, n in enumerate(numbers)])


def _byte_levels(sizes: Sequence[float], bits: int) -> Any:
    """Return the values that each byte encodes. The highest bit of a code is its sign."""
    levels = [*sizes, *(-size for size in sizes)]
    return _array(
        FLOAT, [levels[byte >> at & len(levels) - 1] for byte in range(256) for at in range(0, 8, bits)]
    )


class _Case:
    """Calls every kernel with vectors of one length and magnitude. The constants are arbitrary."""

    def __init__(self, library: ctypes.CDLL, count: int, magnitude: float) -> None:
        self.library, self.count, self.blocks = library, count, -(-count // BLOCK)
        self.vectors = [_vector(seed, count, magnitude) for seed in range(3)]
        self.out, self.other_out = (FLOAT * count)(), (FLOAT * count)()
        self.ranges = _array(COUNT, [0, count // 3, count // 3, count])
        self.scales = [(FLOAT * self.blocks)() for _ in range(3)]
        self.codes = [(ctypes.c_uint8 * count)() for _ in range(3)]
        nf2, e3m0 = _byte_levels([0.45, 1.51], 2), _byte_levels([0.0, *(1 / (64 >> n) for n in range(7))], 4)
        self.levels = [nf2, nf2, e3m0]
        packed = [
            Input(
                None,
                ctypes.addressof(scales),
                ctypes.addressof(codes),
                ctypes.addressof(levels),
                len(levels) // 256,
            )
            for scales, codes, levels in zip(self.scales, self.codes, self.levels, strict=True)
        ]
        self.inputs = (Input * 4)(*packed, Input(ctypes.addressof(self.vectors[0])))
        """NF2, NF2 with ternary blocks, E3M0 and fp32."""

    def results(self) -> _Results:
        yield from self._encode()
        for index, packed in enumerate(self.inputs):
            if packed.each:
                yield from self._decode(packed)
            yield from self._average(index + 1)
            yield from self._step(packed, self.inputs[3 - index], from_zero=index % 2)
        yield from self._probe()
        yield from self._signs()

    def _signs(self) -> _Results:
        """The digest of the encoder also covers the decoding of its output."""
        outputs = self.scales[0], self.codes[0]
        packed = Input(scales=ctypes.addressof(outputs[0]), packed=ctypes.addressof(outputs[1]), each=8)
        for subtrahend in (self.vectors[2], None):
            self.library.sign_pack(self.vectors[0], self.count, subtrahend, None, 1e38, *outputs)
            yield "sign_pack", b"".join(outputs)
            for _, decoded in self._decode(packed):
                yield "sign_pack", decoded

    def _encode(self) -> _Results:
        for index, (subtrahend, ternary_limit) in enumerate([(self.vectors[2], 0.0), (None, 0.61)]):
            constants = 0.45, 1.06, 0.98, 2.08, 0.205, 1e38, ternary_limit
            outputs = self.scales[index], self.codes[index]
            self.library.nf2_pack(self.vectors[index], self.count, subtrahend, None, *constants, *outputs)
            yield "nf2_pack", b"".join(outputs)
        self.library.e3m0_pack(self.vectors[2], self.count, self.scales[2], self.codes[2])
        yield "e3m0_pack", b"".join((self.scales[2], self.codes[2]))

    def _decode(self, packed: Input) -> _Results:
        self.library.unpack(packed, _array(COUNT, [0, self.count]), 1, self.out)
        yield "unpack", self.out
        sums = (DOUBLE * self.blocks)()
        self.library.squares(packed, self.count, sums)
        yield "squares", sums

    def _average(self, members: int) -> _Results:
        weights = _array(DOUBLE, [3, 1001, 77, 123457][:members])
        factors = _array(FLOAT, [0.3, 0.7, 1.1, 0.9]) if members > 2 else None
        sizes, columns = (members, sum(weights), self.count), members + 1
        scratch = (FLOAT * (columns * TILE))(), (POINTER * columns)()
        dots, sums = (DOUBLE * members)(), (DOUBLE * (2 * columns))()
        square = self.library.average(self.inputs, weights, factors, *sizes, *scratch, self.out, dots)
        yield "average", self.out
        yield "average", [square, *dots]
        self.library.ordered_squares(self.inputs, weights, *sizes, self.ranges, 2, *scratch, sums)
        yield "ordered_squares", sums

    def _step(self, delta: Input, subtrahend: Input, from_zero: int) -> _Results:
        base, parent, momentum = self.vectors
        step = parent, delta, momentum, self.count, 0.9, 0.3, 0.63
        self.library.nesterov(*step, self.out, self.other_out, None)
        yield "nesterov", b"".join((self.out, self.other_out))
        self.library.rebase(*step, base, subtrahend, from_zero, self.out)
        yield "rebase", self.out
        self.library.subtract(parent, delta, self.count, self.out)
        yield "subtract", self.out
        parts = (DOUBLE * 6)()
        tally = Tally(ctypes.addressof(self.ranges), ctypes.addressof(parts), 2, 0)
        square = self.library.count_values(parent, delta, self.count, tally)
        yield "count_values", [square, *parts]

    def _probe(self) -> _Results:
        keys, numbers = hashlib.sha256(b"keys").digest(), (ctypes.c_uint32 * self.count)()
        perturbed = (FLOAT * self.count)()  # Only whole words of 64 values are written.
        self.library.perturb(self.vectors[0], keys, 5, self.count, 1e-3, perturbed)
        yield "perturb", perturbed
        self.library.move(numbers, keys, _array(ctypes.c_int32, [7, -3]), 2, 5, self.count)
        yield "move", numbers
