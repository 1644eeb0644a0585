"""Writes a GGUF file one tensor at a time, in whatever order the tensors arrive.

Until it is complete, it is a sparse file of the final size, whose allocated blocks show the progress.
"""

import contextlib
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

import gguf
import numpy as np
import torch
from numpy.typing import NDArray

from gossamer.training.publish.gguf.architectures import Part
from gossamer.training.publish.gguf.errors import unsupported
from gossamer.training.publish.unfinished import check_free_space

_FILE_TYPES = {
    torch.float32: gguf.LlamaFileType.ALL_F32,
    torch.bfloat16: gguf.LlamaFileType.MOSTLY_BF16,
    torch.float16: gguf.LlamaFileType.MOSTLY_F16,
}
_TENSOR_TYPES = {
    torch.float32: gguf.GGMLQuantizationType.F32,
    torch.bfloat16: gguf.GGMLQuantizationType.BF16,
    torch.float16: gguf.GGMLQuantizationType.F16,
}
_DTYPES = {kind: dtype for dtype, kind in _TENSOR_TYPES.items()}
_Q8_0 = gguf.GGMLQuantizationType.Q8_0
_QUANTIZED_ROWS = 1024
"""Rows are converted to fp32 and quantized in groups of this size, to save memory."""
_ALWAYS_FP32 = ("position_embd.weight", "ffn_gate_inp.weight", "ssm_conv1d.weight")
"""llama.cpp needs these matrices in fp32, like all vectors."""

HEADER_BYTES_MAX = 64 << 20
"""The space reserved for the metadata. The largest vocabularies need about 15 MiB."""


@dataclass(slots=True)
class _Slot:
    shape: tuple[int, ...]
    kind: gguf.GGMLQuantizationType
    offset: int
    written: int = 0

    @property
    def size(self) -> int:
        return math.prod(gguf.quant_shape_to_byte_shape(self.shape, self.kind))


def write_tensor_file(
    path: Path,
    writer: gguf.GGUFWriter,
    planned: Sequence[Part],
    parts: Iterable[Part],
    dtype: torch.dtype,
    *,
    quantize: bool,
    shown: Path,
) -> None:
    """Write the metadata in ``writer`` and the values in ``parts``. Raises GossamerError or OSError.

    ``planned`` has the names and shapes of all tensors. Other ``parts``, such as a copy of a tied one, are skipped.
    With ``quantize``, matrices are stored in Q8_0 if their rows consist of whole blocks.
    Errors call the file ``shown``.
    """
    writer.add_file_type(gguf.LlamaFileType.MOSTLY_Q8_0 if quantize else _FILE_TYPES[dtype])
    if quantize:
        writer.add_quantization_version(gguf.GGML_QUANT_VERSION)
    slots, size = _allocate(writer, planned, dtype, quantize)
    check_free_space(shown, size + HEADER_BYTES_MAX)
    with contextlib.closing(writer):
        writer.write_header_to_file(path)
        writer.write_kv_data_to_file()
        writer.write_ti_data_to_file()
    start = writer.ggml_pad(path.stat().st_size, writer.data_alignment)
    with path.open("r+b") as file:
        file.truncate(start + size)
        for part in parts:
            if part.name in slots:
                _write_part(file, start, slots[part.name], part)
    for name, slot in slots.items():
        if slot.written != slot.size:
            raise unsupported(f"its checkpoint does not have the tensor {name} in the usual form")


def _allocate(
    writer: gguf.GGUFWriter, planned: Sequence[Part], dtype: torch.dtype, quantize: bool
) -> tuple[dict[str, _Slot], int]:
    """Declare the tensors to ``writer``. Return their places in the data section, and its size."""
    slots, offset = {}, 0
    for name, values, _ in planned:
        kind = _TENSOR_TYPES[dtype]
        if values.dim() == 1 or name.endswith(_ALWAYS_FP32):
            kind = gguf.GGMLQuantizationType.F32
        elif quantize and values.shape[-1] % gguf.GGML_QUANT_SIZES[_Q8_0][0] == 0:
            kind = _Q8_0
        slot = slots[name] = _Slot(tuple(values.shape), kind, offset)
        writer.add_tensor_info(name, slot.shape, np.dtype(np.float32), slot.size, kind)
        offset += writer.ggml_pad(slot.size, writer.data_alignment)
    return slots, offset


def _write_part(file: BinaryIO, start: int, slot: _Slot, part: Part) -> None:
    expected = slot.shape[1:] if len(slot.shape) == 3 and part.values.dim() == 2 else slot.shape
    if part.values.shape != expected or (part.expert + 1) * part.values.numel() > math.prod(slot.shape):
        raise unsupported(f"its checkpoint does not have the tensor {part.name} in the usual form")
    data = _encoded(part.values.detach(), slot.kind)
    file.seek(start + slot.offset + part.expert * data.nbytes)
    file.write(data.data)
    slot.written += data.nbytes


def _encoded(values: torch.Tensor, kind: gguf.GGMLQuantizationType) -> NDArray[np.uint8]:
    if kind in _DTYPES:
        return values.to(_DTYPES[kind]).contiguous().view(torch.uint8).numpy()
    groups = torch.split(values.flatten(0, -2), _QUANTIZED_ROWS)
    return np.concatenate([gguf.quantize(rows.float().contiguous().numpy(), kind) for rows in groups])
