"""Unquantized codecs: exact fp32, and bf16 rounded to nearest, ties to even."""

from dataclasses import dataclass

import torch
from torch import Tensor

from gossamer.training.codecs.codec import BlockCodec, bytes_of, check_finite, check_size, tensor_of


@dataclass(frozen=True, slots=True)
class Plain(BlockCodec):
    dtype: torch.dtype

    @property
    def lossless(self) -> bool:
        return self.dtype == torch.float32

    def sections(self, count: int) -> tuple[int, ...]:
        return (count * self.dtype.itemsize,)

    def encode(self, values: Tensor) -> bytes:
        """Never raises: non-finite values are encoded as they are, and the decoder rejects them."""
        return bytes_of(values.to(self.dtype))

    def decode(self, data: bytes | memoryview, count: int) -> Tensor:
        check_size(self, data, count)
        values = tensor_of(data, self.dtype).to(torch.float32)
        check_finite(values)
        return values


FP32 = Plain(torch.float32)
BF16 = Plain(torch.bfloat16)
