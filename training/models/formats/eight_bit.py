"""Frozen matrices in rotated INT8, whose two products run on a GPU's integer tensor cores.

Each block of 64 input features is rotated with a Hadamard matrix, in the weight and in the inputs alike. That leaves
their product unchanged, and spreads the inputs' outliers, so that one scale for each row of either is enough. In the
backward pass, the gradient takes on the weight's scales before it is rounded, so one stored matrix serves both passes.

``eight_bit_kernels.py`` has the kernels for NVIDIA GPUs. Other devices compute the same values with floats.

Shape suffixes: N tokens, I inputs, O outputs, P inputs padded to whole blocks.
"""

import functools
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from gossamer.training.devices.capabilities import DeviceCapabilities, gpu_multiplies_integers
from gossamer.training.devices.compiler import compiler_obstacle, prepare_triton
from gossamer.training.models.formats.weight_format import Parts, Rounded, Update, WeightFormat, with_update

BLOCK = 64
LARGEST = 127
ENCODED_ROWS = 1024
"""A matrix is encoded and decoded in slices, to bound its fp32 copies."""


@dataclass(frozen=True)
class EightBitFormat(WeightFormat):
    name, setting, label = "int8", "8bit", "8 bits"
    bytes_per_value = 1 + 4 / 2048
    typical_speed = 2.58
    rounding_error = 0.015
    rounds_inputs = True

    def parts(self) -> Parts:
        outputs, inputs = self.shape
        return {
            "weight": torch.empty(outputs * (inputs + -inputs % BLOCK), dtype=torch.int8, device="meta"),
            "scales": torch.empty(outputs, dtype=torch.float32, device="meta"),
        }

    def encode(self, weight_OI: Tensor) -> Parts:
        slices = (_quantized(_rotated(rows)) for rows in torch.split(weight_OI, ENCODED_ROWS))
        codes, scales = zip(*((each.to(torch.int8), scale) for each, scale in slices), strict=True)
        return {"weight": torch.cat(codes).view(-1), "scales": torch.cat(scales).view(-1)}

    def decode(self, parts: Parts, dtype: torch.dtype) -> Tensor:
        outputs, inputs = self.shape
        codes, scales = (torch.split(parts[name].view(outputs, -1), ENCODED_ROWS) for name in self.parts())
        slices = (_rotated(each * scale)[:, :inputs] for each, scale in zip(codes, scales, strict=True))
        return torch.cat([each.to(dtype) for each in slices])

    def multiply(self, inputs: Tensor, parts: Parts, update: Update | None, *, transposed: bool) -> Tensor:
        if not transposed:
            return self.multiply_rounded(self.rounded(inputs), parts, update, inputs.dtype)
        codes_OP, scales_O = parts["weight"].view(self.shape[0], -1), parts["scales"]
        if _has_kernels(inputs.device, inputs.dtype):
            with _current(inputs.device):
                return _kernels().backward(inputs, codes_OP, scales_O, update, self.shape[1])  # type: ignore[no-any-return]
        with torch.autocast(inputs.device.type, enabled=False):
            rounded, scales_N1 = _quantized(inputs * scales_O)
            # The compiler would share a conversion that is written as in the forward pass.
            product = _rotated(F.linear(rounded, codes_OP.T.float()))[:, : self.shape[1]] * scales_N1
        return with_update(product.to(inputs.dtype), update)

    def rounded(self, inputs_NI: Tensor) -> Rounded:
        if not _has_kernels(inputs_NI.device, inputs_NI.dtype):
            return _quantized(_rotated(inputs_NI))
        with _current(inputs_NI.device):
            return _kernels().rounded(inputs_NI, None)  # type: ignore[no-any-return]

    def multiply_rounded(
        self, inputs: Rounded, parts: Parts, update: Update | None, dtype: torch.dtype
    ) -> Tensor:
        codes_OP, scales_O, device = (
            parts["weight"].view(self.shape[0], -1),
            parts["scales"],
            inputs[0].device,
        )
        if _has_kernels(device, dtype):
            with _current(device):
                return _kernels().forward(*inputs, codes_OP, scales_O, update, dtype)  # type: ignore[no-any-return]
        with torch.autocast(device.type, enabled=False):
            product = F.linear(inputs[0], codes_OP.float()).mul_(inputs[1]).mul_(scales_O)
        return with_update(product.to(dtype), update)

    @staticmethod
    def tune(device: torch.device) -> None:
        if _has_kernels(device, torch.bfloat16):
            with _current(device):
                _kernels().choose_tile(device)

    @staticmethod
    def require() -> None:
        prepare_triton()

    @staticmethod
    def suits(machine: DeviceCapabilities) -> bool:
        return machine.fast_integers

    @staticmethod
    def temporary_bytes(compute_bytes: int) -> int:
        return 1 if compute_bytes == 2 else 4

    @staticmethod
    def plain_dtype(device_type: str) -> torch.dtype:
        """Most CPUs only emulate bf16."""
        return torch.float32 if device_type == "cpu" else torch.bfloat16


def _kernels() -> Any:
    from gossamer.training.models.formats import eight_bit_kernels

    return eight_bit_kernels


def _current(device: torch.device) -> AbstractContextManager[Any]:
    """Triton launches on the thread's current GPU, which need not be that of the tensors."""
    return nullcontext() if torch.compiler.is_compiling() else torch.cuda.device(device)


def _has_kernels(device: torch.device, dtype: torch.dtype) -> bool:
    if dtype not in (torch.bfloat16, torch.float16) or not gpu_multiplies_integers(device):
        return False
    return torch.compiler.is_compiling() or _has_compiler(device)


@functools.cache
def _has_compiler(device: torch.device) -> bool:
    return not compiler_obstacle(device)


def _rotated(rows_NI: Tensor) -> Tensor:
    """Return (N, P) in fp32. The rotation is its own inverse."""
    bits = torch.arange(BLOCK, device=rows_NI.device)
    shared = bits[:, None] & bits
    parity = sum(shared >> bit for bit in range(BLOCK.bit_length())) % 2
    padded = F.pad(rows_NI.float(), (0, -rows_NI.shape[1] % BLOCK))
    with torch.autocast(rows_NI.device.type, enabled=False):
        return torch.mm(padded.reshape(-1, BLOCK), (1 - 2 * parity) / BLOCK**0.5).view(padded.shape)


def _quantized(rows: Tensor) -> tuple[Tensor, Tensor]:
    """Return whole numbers in fp32, and the scale of each row."""
    scales = rows.abs().amax(1, keepdim=True) / LARGEST
    return (rows / scales.clamp(min=1e-30)).round_(), scales
