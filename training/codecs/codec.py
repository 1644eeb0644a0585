"""The codec interface and shared validation helpers.

A codec is a stateless, deterministic mapping between a flat tensor and bytes. Error feedback for lossy codecs
is the sender's job (``training.outer.partition_sums``).

Decoded bytes are untrusted. The encoded size depends only on the number of values, any other size is
rejected, and decoding either yields finite values or raises. Codecs use unfused multiplications and additions
on the CPU, so the same bytes decode to the same bits on every machine.
"""

import math
import sys
from typing import Protocol

import torch
from torch import Tensor

from gossamer.training.kernels import PackedValues

assert sys.byteorder == "little", "tensors are sent as raw memory, and the wire is little-endian"


class NotFinite(ValueError):
    """A value is NaN or infinite."""


class Codec(Protocol):
    @property
    def lossless(self) -> bool:
        """True if decoding restores the input bit for bit."""
        return False

    def size_bytes(self, count: int) -> int:
        """Return the exact encoded size of any ``count`` values."""

    def encode(self, values: Tensor) -> bytes:
        """Encode a flat fp32 CPU tensor. Raises NotFinite if a value cannot be represented."""

    def decode(self, data: bytes | memoryview, count: int) -> Tensor:
        """Decode ``count`` finite fp32 values into a new tensor. Raises ValueError for invalid bytes."""

    def packed(self, data: bytes | memoryview, count: int) -> PackedValues | None:
        """Wrap the bytes for the compiled kernels, or return None if they cannot read them. Raises like ``decode``."""
        return None


class BlockCodec(Codec, Protocol):
    """A codec that encodes blocks independently, so that a slice can be decoded on its own."""

    def sections(self, count: int) -> tuple[int, ...]:
        """Return the size in bytes of each consecutive section (such as scales and codes) for ``count`` values."""

    def size_bytes(self, count: int) -> int:
        return sum(self.sections(count))


def check_finite(values: Tensor) -> None:
    if not all_finite(values):
        raise NotFinite("a value is not finite")


def require_finite(data: bytes | None) -> bytes:
    """Return the output of an encoding kernel. Raises NotFinite if the kernel returned None."""
    if data is None:
        raise NotFinite("a value is not finite")
    return data


def all_finite(values: Tensor) -> bool:
    # A finite sum implies finite terms and is much cheaper to check, but large finite terms can overflow it.
    return math.isfinite(values.sum().item()) or bool(torch.isfinite(values).all())


def check_size(codec: Codec, data: bytes | memoryview, count: int) -> None:
    expected = codec.size_bytes(count)
    if len(data) != expected:
        raise ValueError(f"{len(data)} bytes for {count} values, expected {expected}")


def check_scales(scales: Tensor, largest: float) -> None:
    """Raise ValueError unless every scale is between 0 and ``largest``. Rejects NaN and infinity."""
    array = scales.numpy()  # Its minimum and maximum are NaN if any scale is.
    if array.size and not (float(array.min()) >= 0 and float(array.max()) <= largest):
        raise ValueError("a scale is negative, too large or not a number")


def memory_of(values: Tensor) -> memoryview:
    return values.contiguous().view(torch.uint8).numpy().data


def bytes_of(*tensors: Tensor) -> bytes:
    return b"".join(map(memory_of, tensors))


def tensor_of(data: bytes | memoryview, dtype: torch.dtype) -> Tensor:
    """Copy ``data`` into a new flat tensor."""
    return torch.frombuffer(bytearray(data), dtype=dtype) if len(data) else torch.empty(0, dtype=dtype)


def tensor_in(data: bytes | memoryview, dtype: torch.dtype) -> Tensor:
    """Return ``data`` as a tensor for reading only. Shares the memory if it is writable, as torch requires."""
    if isinstance(data, memoryview) and data and not data.readonly:
        return torch.frombuffer(data, dtype=dtype)
    return tensor_of(data, dtype)


def in_blocks(values: Tensor, block: int) -> Tensor:
    """Reshape ``values`` to (blocks, block), zero-padding the last row. Returns a view if no padding is needed."""
    missing = -len(values) % block
    if missing:
        values = torch.nn.functional.pad(values, (0, missing))
    return values.view(-1, block)
