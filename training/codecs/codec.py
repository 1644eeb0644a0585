"""What every codec is: a pure way from a flat tensor to bytes and back.

Owns the interface, and the checks that all codecs share. A codec has no state and no randomness of its own: what a
lossy one leaves out is kept by ``training.outer.partition_sums``, at the sender.

What is decoded may come from anyone. Every codec bounds the bytes that it takes, which follow from the number of values
alone, refuses any other number, and gives finite values of bounded size or none. It runs on the CPU as separate
multiplications and additions, so that the same bytes come to the same bits everywhere.
"""

from __future__ import annotations

import math
import sys
from typing import Protocol

import torch
from torch import Tensor

from gossamer.training.kernels import Packed

assert sys.byteorder == "little", "tensors are sent as they lie in memory, and the wire is little-endian"


class NotFinite(ValueError):
    """Values of which one is NaN or infinite."""


class Codec(Protocol):
    """One form of values on the wire."""

    @property
    def lossless(self) -> bool:
        """Whether what is decoded equals what was encoded, bit for bit."""

    def size_bytes(self, count: int) -> int:
        """The bytes that ``count`` values take: exactly these, whatever the values."""

    def encode(self, values: Tensor) -> bytes:
        """The bytes of a flat fp32 CPU tensor. Raises NotFinite for a value that has no form."""

    def decode(self, data: bytes | memoryview, count: int) -> Tensor:
        """``count`` finite fp32 values, in memory of their own. Raises ValueError for what no encoder makes of such."""

    def packed(self, data: bytes | memoryview, count: int) -> Packed | None:
        """The values as compiled arithmetic reads them; None where it cannot. Raises ValueError as ``decode``."""


class BlockCodec(Codec, Protocol):
    """One that looks at a block of values at a time, so that a few of many can be read."""

    def sections(self, count: int) -> tuple[int, ...]:
        """How many of the bytes of ``count`` values are in each of the sections that lie one after the other."""


def check_finite(values: Tensor) -> None:
    """Raise NotFinite if one of them is NaN or infinite."""
    if not all_finite(values):
        raise NotFinite("a value is not finite")


def told_finite(data: bytes | None) -> bytes:
    """What a compiled encoder made. Raises NotFinite where it made nothing."""
    if data is None:
        raise NotFinite("a value is not finite")
    return data


def all_finite(values: Tensor) -> bool:
    """Whether every element is a finite number."""
    # A sum is finite only if every term is, and far cheaper; large terms may still overflow it.
    return math.isfinite(values.sum().item()) or bool(torch.isfinite(values).all())


def check_size(codec: Codec, data: bytes | memoryview, count: int) -> None:
    """Raise ValueError unless ``data`` has the length of ``count`` values."""
    expected = codec.size_bytes(count)
    if len(data) != expected:
        raise ValueError(f"{len(data)} bytes for {count} values, expected {expected}")


def check_scales(scales: Tensor, largest: float) -> None:
    """Raise ValueError unless all are between 0 and ``largest``: NaN and infinity are not."""
    if len(scales):
        low, high = torch.aminmax(scales)  # Both are NaN where one is.
        if not (low.item() >= 0 and high.item() <= largest):
            raise ValueError("a scale is negative, too large or not a number")


def memory_of(values: Tensor) -> memoryview:
    """The bytes that a flat tensor lies in."""
    return values.contiguous().view(torch.uint8).numpy().data


def bytes_of(*tensors: Tensor) -> bytes:
    """The memory of tensors, one after the other."""
    return b"".join(map(memory_of, tensors))


def tensor_of(data: bytes | memoryview, dtype: torch.dtype) -> Tensor:
    """A flat tensor of the elements in ``data``, in memory of its own."""
    return torch.frombuffer(bytearray(data), dtype=dtype) if len(data) else torch.empty(0, dtype=dtype)


def tensor_in(data: bytes | memoryview, dtype: torch.dtype) -> Tensor:
    """The same for who only reads: in the memory of ``data`` where that is writable, as torch demands."""
    if isinstance(data, memoryview) and data and not data.readonly:
        return torch.frombuffer(data, dtype=dtype)
    return tensor_of(data, dtype)


def in_blocks(values: Tensor, block: int) -> Tensor:
    """``values`` as rows of ``block``, (blocks, block), the last one filled up with zeros; a view where it is full."""
    missing = -len(values) % block
    if missing:
        values = torch.nn.functional.pad(values, (0, missing))
    return values.view(-1, block)
