"""Frozen matrices in the 4-bit formats of bitsandbytes (Dettmers et al., arXiv 2305.14314).

bitsandbytes provides the kernels, but its own layer cannot be streamed: it keeps the scales outside its parameters,
and holds on to its weight until the backward pass without telling autograd. On some CPUs it also rewrites the weight
into a layout that has no backward pass.
"""

import importlib.util
import json
import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal

import msgspec
import torch
from torch import Tensor

from gossamer.training.devices.capabilities import DeviceCapabilities
from gossamer.training.models.definition.extras import INSTALL_BITSANDBYTES
from gossamer.training.models.definition.hub_kernels import disable_hub_kernels
from gossamer.training.models.definition.pretrained_config import COPY_AGAIN, PretrainedError, unusable
from gossamer.training.models.formats.weight_files import StoredTensor
from gossamer.training.models.formats.weight_format import (
    Parts,
    StoredMatrix,
    Update,
    WeightFormat,
    with_update,
)

NESTED_BLOCK = 256
"""With double quantization, this many 8-bit scales share one fp32 scale."""

STATE_SUFFIXES = (".quant_state.bitsandbytes__nf4", ".quant_state.bitsandbytes__fp4")
"""A checkpoint stores the format of each 4-bit weight as JSON, under the weight's key plus one of these."""
STATE_BYTES_MAX = 4096

_DTYPE_NAMES = {"float32": "F32", "bfloat16": "BF16", "float16": "F16"}
_PART_NAMES = ("weight", "absmax", "nested_absmax", "nested_quant_map", "nested_offset")


@dataclass(frozen=True)
class FourBitFormat(WeightFormat):
    """The defaults are those of QLoRA. A quantized checkpoint may have others."""

    name, setting, label = "nf4", "4bit", "4 bits"
    bytes_per_value = 0.5 + 1 / 64 + 4 / (64 * NESTED_BLOCK)
    typical_speed = 0.9
    rounding_error = 0.12
    rounds_inputs = False

    quant_type: str = "nf4"
    blocksize: int = 64
    is_nested: bool = True
    """Whether the scales are quantized too."""

    def parts(self) -> Parts:
        values = math.prod(self.shape)
        blocks = -(-values // self.blocksize)
        parts = {"weight": (-(-values // 2), torch.uint8), "absmax": (blocks, torch.float32)}
        if self.is_nested:
            parts |= {
                "absmax": (blocks, torch.uint8),
                "nested_absmax": (-(-blocks // NESTED_BLOCK), torch.float32),
                "nested_quant_map": (256, torch.float32),
                "nested_offset": (1, torch.float32),
            }
        return {name: torch.empty(size, dtype=dtype, device="meta") for name, (size, dtype) in parts.items()}

    def encode(self, weight_OI: Tensor) -> Parts:
        packed, state = library().quantize_4bit(
            weight_OI.to(torch.bfloat16).contiguous(),
            blocksize=self.blocksize,
            compress_statistics=True,
            quant_type=self.quant_type,
        )
        return {
            "weight": packed.view(-1),
            "absmax": state.absmax,
            "nested_absmax": state.state2.absmax,
            "nested_quant_map": state.state2.code,
            "nested_offset": state.offset.view(1),
        }

    def decode(self, parts: Parts, dtype: torch.dtype) -> Tensor:
        library()
        return _decode(self._listed(parts), self.shape, self.blocksize, self.quant_type, dtype)

    def multiply(self, inputs: Tensor, parts: Parts, update: Update | None, *, transposed: bool) -> Tensor:
        product = torch.ops.gossamer.four_bit_product if torch.compiler.is_compiling() else _product
        arguments = self.shape, self.blocksize, self.quant_type, transposed
        outputs: Tensor = product(inputs, self._listed(parts), list(update or ()), *arguments)
        return outputs

    def infer(self, inputs_NI: Tensor, parts: Parts) -> Tensor:
        """For a few tokens, as in a chat, a GPU never decodes the whole matrix."""
        return self.multiply_fused(inputs_NI, parts) if inputs_NI.is_cuda else super().infer(inputs_NI, parts)

    def multiply_fused(self, inputs_NI: Tensor, parts: Parts) -> Tensor:
        scales, nested = parts["absmax"], {}
        if self.is_nested:
            nested = {
                "absmax_8bit": scales,
                "absmax_code": parts["nested_quant_map"],
                "absmax_offset": parts["nested_offset"].view(()),
            }
            scales = parts["nested_absmax"]
        output: Tensor = torch.ops.bitsandbytes.gemm_4bit(
            inputs_NI,
            parts["weight"].view(-1, 1),
            self.shape,
            scales,
            self.blocksize,
            self.quant_type,
            **nested,
        )
        return output

    @staticmethod
    def stored_bytes_per_value(quantization: Mapping[str, Any]) -> float:
        """Return the size of a weight in a checkpoint with this ``quantization_config``."""
        is_nested = quantization.get("bnb_4bit_use_double_quant")
        return FourBitFormat.bytes_per_value if is_nested else 0.5 + 4 / 64

    @staticmethod
    def require() -> None:
        library()

    @staticmethod
    def suits(machine: DeviceCapabilities) -> bool:
        """The kernels for other devices are slow or experimental."""
        return machine.device == "cuda" and importlib.util.find_spec("bitsandbytes") is not None

    @staticmethod
    def temporary_bytes(compute_bytes: int) -> int:
        return compute_bytes

    @staticmethod
    def plain_dtype(device_type: str) -> torch.dtype:
        return torch.bfloat16

    def _listed(self, parts: Parts) -> list[Tensor]:
        return [parts[name] for name in _PART_NAMES[: None if self.is_nested else 2]]


def _decode(
    parts: Sequence[Tensor], shape: Sequence[int], blocksize: int, quant_type: str, dtype: torch.dtype
) -> Tensor:
    """Call the library's operators directly, because its functions would take the host twice as long."""
    kernels, (packed, absmax, *nested) = torch.ops.bitsandbytes, parts
    if nested:
        scales, code, offset = nested
        absmax = kernels.dequantize_blockwise.default(absmax, scales, code, NESTED_BLOCK, torch.float32).add_(
            offset
        )
    weight: Tensor = kernels.dequantize_4bit.default(
        packed.view(-1, 1), absmax, blocksize, quant_type, shape, dtype
    )
    return weight


def _product(
    inputs: Tensor,
    parts: Sequence[Tensor],
    update: Sequence[Tensor],
    shape: Sequence[int],
    blocksize: int,
    quant_type: str,
    transposed: bool,
) -> Tensor:
    weight = _decode(parts, shape, blocksize, quant_type, inputs.dtype)
    return with_update(
        inputs.mm(weight if transposed else weight.T), (update[0], update[1]) if update else None
    )


def _shape_of_product(
    inputs: Tensor, _parts: Any, _update: Any, shape: Sequence[int], *options: Any
) -> Tensor:
    return inputs.new_empty(len(inputs), shape[1] if options[-1] else shape[0])


# The wrappers of torch.library.custom_op would cost the host as much as the product.
_operators = torch.library.Library("gossamer", "FRAGMENT")  # type: ignore[no-untyped-call]
_operators.define(f"four_bit_product{torch.library.infer_schema(_product, mutates_args=())}")  # type: ignore[no-untyped-call]
_operators.impl("four_bit_product", _product, "CompositeExplicitAutograd")  # type: ignore[no-untyped-call]
torch.library.register_fake("gossamer::four_bit_product", _shape_of_product, lib=_operators)


class _StoredState(msgspec.Struct, frozen=True, kw_only=True):
    """How a checkpoint describes one matrix."""

    shape: tuple[int, int]
    quant_type: Literal["nf4", "fp4"] = "nf4"
    blocksize: Literal[32, 64, 128, 256, 512, 1024, 2048, 4096] = 64
    dtype: Literal["float32", "bfloat16", "float16"] = "bfloat16"
    nested_blocksize: Literal[256] | None = None
    nested_offset: float = 0.0


@dataclass(frozen=True, slots=True)
class StoredFourBit(StoredMatrix):
    """A 4-bit matrix in a checkpoint. Indexing dequantizes it, to the dtype that it was quantized from."""

    dtype: str

    @classmethod
    def take(cls, key: str, state: Any, tensors: dict[str, Any]) -> StoredFourBit:
        """Remove the tensors of the weight ``key`` from ``tensors``, and validate them. Raises PretrainedError."""
        try:
            if state.get_dtype() != "U8" or math.prod(state.get_shape()) > STATE_BYTES_MAX:
                raise ValueError("its format is not described")
            stored = msgspec.convert(json.loads(state[...].numpy().tobytes()), _StoredState)
            if not 0 < min(stored.shape) <= max(stored.shape) < 1 << 31:
                raise ValueError(f"its shape is {stored.shape}")
            tensors[f"{key}.nested_offset"] = torch.tensor(
                [stored.nested_offset], dtype=torch.float64
            ).float()
            layout = FourBitFormat(
                stored.shape, stored.quant_type, stored.blocksize, bool(stored.nested_blocksize)
            )
            parts = {
                name: _take_part(tensors, key if name == "weight" else f"{key}.{name}", expected)
                for name, expected in layout.parts().items()
            }
        except (ValueError, RecursionError, msgspec.ValidationError) as error:
            reason = f"the 4-bit tensor {key[:200]} is invalid: {str(error)[:200]}"
            raise unusable("the weights", reason, fix=COPY_AGAIN) from error
        for unused in ("quant_map", "nested_offset"):  # The kernels have their own tables.
            tensors.pop(f"{key}.{unused}", None)
        return cls(layout, parts, stored.dtype)

    def get_dtype(self) -> str:
        return _DTYPE_NAMES[self.dtype]

    def get_shape(self) -> list[int]:
        return list(self.format.shape)

    def __getitem__(self, index: Any, /) -> Tensor:
        rows, columns = self.format.shape
        if isinstance(index, slice) and index == slice(index.stop) and 1 < (index.stop or 0) < rows:
            rows = index.stop  # The first rows of a matrix are at the start of each part.
        needed = replace(self.format, shape=(rows, columns))
        parts = {name: self.parts[name][: len(part)] for name, part in needed.parts().items()}
        return needed.decode(parts, getattr(torch, self.dtype))[index]


def packed_matrices(keys: Collection[str]) -> tuple[set[str], list[str]]:
    """Return the keys of a checkpoint's 4-bit matrices, and all ``keys`` except those of their scales and states."""
    packed = {key.rpartition(".quant_state.")[0] for key in keys if key.endswith(STATE_SUFFIXES)}
    return packed, [
        key for key in keys if not key.endswith(STATE_SUFFIXES) and key.rpartition(".")[0] not in packed
    ]


def _take_part(tensors: dict[str, Any], key: str, expected: Tensor) -> Any:
    """Raise ValueError unless the tensor has the ``expected`` size, because the kernels do not check bounds."""
    part = tensors.pop(key, None)
    if isinstance(part, StoredTensor) and expected.dtype == torch.uint8:
        part = part.as_bytes()
    if not isinstance(part, StoredTensor | Tensor) or (part.dtype, part.shape) != (
        expected.dtype,
        expected.shape,
    ):
        raise ValueError(f"{key} is missing, or has the wrong size")
    return part


def library() -> Any:
    """Import and return the kernels of bitsandbytes. Raises PretrainedError if it is missing."""
    disable_hub_kernels()
    try:
        import bitsandbytes.functional
    except ImportError as error:
        raise PretrainedError(
            "4-bit quantization needs bitsandbytes, which is not installed",
            why=f"it is an optional extra of gossamer ({error})",
            fix=INSTALL_BITSANDBYTES,
        ) from error
    return bitsandbytes.functional
