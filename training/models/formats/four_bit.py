"""Frozen linear layers in the 4-bit formats of bitsandbytes (Dettmers et al., arXiv 2305.14314).

bitsandbytes provides the kernels, but its own layer cannot be streamed: it keeps the scales outside its parameters,
and holds on to its weight until the backward pass without telling autograd. On some CPUs it also rewrites the weight
into a layout that has no backward pass.
"""

import functools
import json
import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal

import msgspec
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from gossamer.training.models.definition.extras import INSTALL_BITSANDBYTES
from gossamer.training.models.definition.hub_kernels import disable_hub_kernels
from gossamer.training.models.definition.pretrained_config import COPY_AGAIN, PretrainedError, unusable
from gossamer.training.models.formats.weight_files import StoredTensor

NESTED_BLOCK = 256
"""With double quantization, this many 8-bit scales share one fp32 scale."""

STATE_SUFFIXES = (".quant_state.bitsandbytes__nf4", ".quant_state.bitsandbytes__fp4")
"""A checkpoint stores the format of each 4-bit weight as JSON, under the weight's key plus one of these."""
STATE_BYTES_MAX = 4096

_DTYPE_NAMES = {"float32": "F32", "bfloat16": "BF16", "float16": "F16"}


class FourBitFormat(msgspec.Struct, frozen=True, kw_only=True):
    """How one matrix is quantized. The defaults are those of QLoRA."""

    shape: tuple[int, int]
    quant_type: Literal["nf4", "fp4"] = "nf4"
    blocksize: Literal[32, 64, 128, 256, 512, 1024, 2048, 4096] = 64
    dtype: Literal["float32", "bfloat16", "float16"] = "bfloat16"
    nested_blocksize: Literal[256] | None = None
    nested_offset: float = 0.0

    def parts(self) -> dict[str, Tensor]:
        """Return the tensors that hold the matrix, on the ``meta`` device."""
        values = math.prod(self.shape)
        blocks = -(-values // self.blocksize)
        parts = {"weight": (-(-values // 2), torch.uint8), "absmax": (blocks, torch.float32)}
        if self.nested_blocksize:
            parts |= {
                "absmax": (blocks, torch.uint8),
                "nested_absmax": (-(-blocks // NESTED_BLOCK), torch.float32),
                "nested_quant_map": (256, torch.float32),
                "nested_offset": (1, torch.float32),
            }
        return {name: torch.empty(size, dtype=dtype, device="meta") for name, (size, dtype) in parts.items()}

    def dequantize(self, parts: Mapping[str, Tensor], dtype: torch.dtype) -> Tensor:
        kernels, absmax = library(), parts["absmax"]
        if self.nested_blocksize:
            scales, code = parts["nested_absmax"], parts["nested_quant_map"]
            absmax = kernels.dequantize_blockwise(absmax, absmax=scales, code=code, blocksize=NESTED_BLOCK)
            absmax += parts["nested_offset"]
        state = kernels.QuantState(
            absmax, torch.Size(self.shape), blocksize=self.blocksize, quant_type=self.quant_type, dtype=dtype
        )
        weight: Tensor = kernels.dequantize_4bit(parts["weight"].view(-1, 1), state)
        return weight

    def multiply_fused(self, inputs: Tensor, parts: Mapping[str, Tensor]) -> Tensor:
        """Multiply without gradients. For a few tokens, as in a chat, a GPU then never dequantizes the whole matrix."""
        scales, nested = parts["absmax"], {}
        if self.nested_blocksize:
            nested = {
                "absmax_8bit": scales,
                "absmax_code": parts["nested_quant_map"],
                "absmax_offset": parts["nested_offset"].view(()),
            }
            scales = parts["nested_absmax"]
        output: Tensor = torch.ops.bitsandbytes.gemm_4bit(
            inputs, parts["weight"].view(-1, 1), self.shape, scales, self.blocksize, self.quant_type, **nested
        )
        return output


class Linear4bit(nn.Linear):
    """Replaces a Linear or a Conv1D. The caller fills its quantized parameters, which are created on ``meta``."""

    def __init__(self, layer: Any, stored: FourBitFormat | None) -> None:
        """Use the ``stored`` format of a quantized checkpoint, or else NF4 with double quantization."""
        self._is_transposed = not isinstance(layer, nn.Linear)
        outputs, inputs = (layer.weight.T if self._is_transposed else layer.weight).shape
        super().__init__(inputs, outputs, bias=False, device="meta")
        self.format = stored or FourBitFormat(shape=(outputs, inputs), nested_blocksize=256)
        # The offset is one of the parts. Without it, equal layers share their compiled code.
        self._format_json = msgspec.json.encode(
            msgspec.structs.replace(self.format, nested_offset=0.0)
        ).decode()
        self.source_cls = type(layer)
        self.compute_dtype: torch.dtype | None = None
        """The dtype of the multiplication. None means that of the input."""
        self.bias = layer.bias
        parts = self.format.parts()
        self.part_names = list(parts)
        for name, part in parts.items():
            setattr(self, name, nn.Parameter(part, requires_grad=False))

    def quantize(self, weight: Tensor) -> dict[str, Tensor]:
        """Return the values of the quantized parameters for the original layer's ``weight``."""
        matrix = (weight.T if self._is_transposed else weight).to(torch.bfloat16).contiguous()
        packed, state = library().quantize_4bit(
            matrix,
            blocksize=self.format.blocksize,
            compress_statistics=True,
            quant_type=self.format.quant_type,
        )
        return {
            "weight": packed.view(-1),
            "absmax": state.absmax,
            "nested_absmax": state.state2.absmax,
            "nested_quant_map": state.state2.code,
            "nested_offset": state.offset.view(1),
        }

    def rounded(self, weight: Tensor) -> Tensor:
        """Return the fp32 values that this layer has instead of the original layer's ``weight``."""
        matrix = self.format.dequantize(self.quantize(weight), torch.float32)
        return matrix.T if self._is_transposed else matrix

    def forward_with(self, weight: Tensor, input: Tensor) -> Tensor:
        """Compute what the original layer does with ``weight``."""
        matrix = (weight.T if self._is_transposed else weight).to(
            input.device, self.compute_dtype or input.dtype
        )
        output = F.linear(input.to(matrix.dtype), matrix)
        return (output if self.bias is None else output + self.bias).to(input.dtype)

    def forward(self, input: Tensor) -> Tensor:
        parts, device = [getattr(self, name) for name in self.part_names], input.device.type
        is_autocast = torch.amp.is_autocast_available(device) and torch.is_autocast_enabled(device)
        inputs = input.to(
            torch.get_autocast_dtype(device) if is_autocast else self.compute_dtype or input.dtype
        )
        if input.is_cuda and not torch.is_grad_enabled():
            output = self.format.multiply_fused(inputs, dict(zip(self.part_names, parts, strict=True)))
        else:
            output = _Multiply.apply(inputs, self._format_json, *parts)
        return (output if self.bias is None else output + self.bias).to(input.dtype)


class _Multiply(torch.autograd.Function):
    """Dequantizes the weight again for the backward pass, instead of storing it."""

    @staticmethod
    def forward(ctx: Any, inputs: Tensor, format_json: str, *parts: Tensor) -> Tensor:
        ctx.format_json = format_json
        ctx.save_for_backward(*parts)
        return _multiply(inputs, list(parts), format_json, is_backward=False)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        parts = list(ctx.saved_tensors)
        return _multiply(gradient, parts, ctx.format_json, is_backward=True), None, *(None for _ in parts)


def _multiply(inputs: Tensor, parts: list[Tensor], format_json: str, *, is_backward: bool) -> Tensor:
    """The compiler must not see the dequantized weight, because it would keep it for the backward pass."""
    product = _opaque_product if torch.compiler.is_compiling() else _product
    return product(inputs, parts, format_json, is_backward)


def _product(inputs: Tensor, parts: list[Tensor], format_json: str, is_backward: bool) -> Tensor:
    stored, names = _parse_format(format_json)
    weight = stored.dequantize(dict(zip(names, parts, strict=True)), inputs.dtype)
    return inputs @ weight if is_backward else F.linear(inputs, weight)


_opaque_product = torch.library.custom_op("gossamer::four_bit_product", _product, mutates_args=())


@_opaque_product.register_fake
def _shape_of_product(inputs: Tensor, parts: list[Tensor], format_json: str, is_backward: bool) -> Tensor:
    rows, columns = _parse_format(format_json)[0].shape
    return inputs.new_empty(*inputs.shape[:-1], columns if is_backward else rows)


@functools.cache
def _parse_format(format_json: str) -> tuple[FourBitFormat, list[str]]:
    """Return the format and the names of its parts."""
    stored = msgspec.json.decode(format_json, type=FourBitFormat)
    return stored, list(stored.parts())


@dataclass(frozen=True, slots=True)
class StoredFourBit:
    """A 4-bit matrix in a checkpoint. Indexing dequantizes it, to the dtype that it was quantized from."""

    format: FourBitFormat
    parts: Mapping[str, Any]
    """The lazy tensors of ``format.parts()``. The packed weight may be stored under another dtype."""

    @classmethod
    def take(cls, key: str, state: Any, tensors: dict[str, Any]) -> StoredFourBit:
        """Remove the tensors of the weight ``key`` from ``tensors``, and validate them. Raises PretrainedError."""
        try:
            if state.get_dtype() != "U8" or math.prod(state.get_shape()) > STATE_BYTES_MAX:
                raise ValueError("its format is not described")
            stored = msgspec.convert(json.loads(state[...].numpy().tobytes()), FourBitFormat)
            if not 0 < min(stored.shape) <= max(stored.shape) < 1 << 31:
                raise ValueError(f"its shape is {stored.shape}")
            tensors[f"{key}.nested_offset"] = torch.tensor(
                [stored.nested_offset], dtype=torch.float64
            ).float()
            parts = {
                name: _take_part(tensors, key if name == "weight" else f"{key}.{name}", expected)
                for name, expected in stored.parts().items()
            }
        except (ValueError, RecursionError, msgspec.ValidationError) as error:
            reason = f"the 4-bit tensor {key[:200]} is invalid: {str(error)[:200]}"
            raise unusable("the weights", reason, fix=COPY_AGAIN) from error
        for unused in ("quant_map", "nested_offset"):  # The kernels have their own tables.
            tensors.pop(f"{key}.{unused}", None)
        return cls(stored, parts)

    def get_dtype(self) -> str:
        return _DTYPE_NAMES[self.format.dtype]

    def get_shape(self) -> list[int]:
        return list(self.format.shape)

    def __getitem__(self, index: Any, /) -> Tensor:
        rows, columns = self.format.shape
        if isinstance(index, slice) and index == slice(index.stop) and 1 < (index.stop or 0) < rows:
            rows = index.stop  # The first rows of a matrix are at the start of each part.
        needed = msgspec.structs.replace(self.format, shape=(rows, columns))
        parts = {name: self.parts[name][: len(part)] for name, part in needed.parts().items()}
        return needed.dequantize(parts, getattr(torch, needed.dtype))[index]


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
