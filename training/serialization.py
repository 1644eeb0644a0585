"""Reading and writing safetensors.

An export holds the model's tensors under their own names, the caller's string metadata, and the run spec as
TOML under the key ``spec``. ``read_safetensors`` is the only reader of safetensors bytes. It accepts
untrusted input and cannot execute code.
"""

import math
from collections.abc import Iterator, Mapping
from typing import Literal

import torch
from safetensors import SafetensorError
from safetensors.torch import load
from torch import Tensor

from gossamer.common.buffers import Data
from gossamer.training.codecs.codec import memory_of, tensor_in
from gossamer.training.pooled_tensors import pooled_empty
from gossamer.training.safetensors_header import (
    LENGTH_BYTES,
    TensorHeader,
    decode_header,
    encode_header,
    header_length,
    lay_out,
)
from gossamer.training.spec.run_spec import RunSpec, spec_as_toml

HEADER_BYTES_MAX = 16 << 20
PART_VALUES = 1 << 22

ExportType = Literal["fp32", "bf16", "fp16"]
_DTYPES: dict[ExportType, torch.dtype] = {
    "fp32": torch.float32,
    "bf16": torch.bfloat16,
    "fp16": torch.float16,
}


def export_parts(
    weights: Mapping[str, Tensor], spec: RunSpec, *, dtype: ExportType, metadata: Mapping[str, str]
) -> Iterator[Data]:
    """Yield ``weights`` as a safetensors file, converting only a few million values at a time to ``dtype``.

    Equal weights give identical bytes. 64-bit integers keep their type. They come first, because a tensor must
    be aligned to its item size.
    """
    types = {
        name: torch.int64 if each.dtype == torch.int64 else _DTYPES[dtype] for name, each in weights.items()
    }
    names = sorted(weights, key=lambda name: (types[name] != torch.int64, name))
    entries = lay_out(
        {name: torch.empty(weights[name].shape, dtype=types[name], device="meta") for name in names}
    )
    yield encode_header(entries, {**metadata, "format": "pt", "spec": spec_as_toml(spec)}, sort_keys=True)
    for name in names:
        for part in torch.split(weights[name].detach().flatten(), PART_VALUES):
            yield memory_of(part.to("cpu", types[name]))


def safetensors_parts(vectors: dict[str, Tensor], metadata: Mapping[str, str]) -> Iterator[Data]:
    """Yield the safetensors bytes of flat fp32 ``vectors``. Each part is valid only until the next is requested.

    Vectors are removed from the dict as they are written, to free their memory for a concurrent merge.
    """
    yield encode_header(lay_out(vectors), metadata, compact=False)
    buffer = pooled_empty(min(PART_VALUES, max(map(len, vectors.values()))))
    for vector in map(vectors.pop, list(vectors)):
        for start in range(0, len(vector), PART_VALUES):
            part = vector[start : start + PART_VALUES]
            yield memory_of(buffer[: len(part)].copy_(part))


def read_safetensors(data: Data) -> tuple[dict[str, Tensor], dict[str, str]]:
    """Parse tensors and string metadata. Raises ValueError for malformed input.

    If ``data`` is a memory-mapped file of fp32 tensors, they are views of it.
    """
    try:
        tensors = None if isinstance(data, memoryview) else load(data)
        # The library validates the header, but returns metadata only for files on disk.
        length = header_length(data)
        if length > HEADER_BYTES_MAX:
            raise ValueError(f"a header of {length:,} bytes")
        end = LENGTH_BYTES + length
        entries, metadata = decode_header(data[LENGTH_BYTES:end])
        if tensors is None:
            is_fp32 = all(entry.dtype == "F32" for entry in entries.values())
            tensors = _views(data[end:], entries) if is_fp32 else load(bytes(data))
    except (SafetensorError, ValueError, KeyError, RuntimeError, TypeError, AttributeError) as error:
        raise ValueError(f"not safetensors: {error}") from error
    return tensors, metadata


def _views(data: Data, entries: Mapping[str, TensorHeader]) -> dict[str, Tensor]:
    """Return fp32 tensors without copying them, which the library can do only for a file that it opens itself."""
    tensors, end = {}, 0
    for name, entry in sorted(entries.items(), key=lambda item: item[1].data_offsets):
        start, end = end, end + 4 * math.prod(entry.shape)
        if entry.data_offsets != (start, end) or end > len(data):
            raise ValueError(f"{name} has invalid offsets")
        tensors[name] = tensor_in(data[start:end], torch.float32).view(entry.shape)
    if end != len(data):
        raise ValueError("there are bytes after the last tensor")
    return tensors
