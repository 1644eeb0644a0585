"""Reading and writing safetensors.

An export holds the model's tensors under their own names, the caller's string metadata, and the run spec as
TOML under the key ``spec``. ``read_safetensors`` is the only reader of safetensors bytes. It accepts
untrusted input and cannot execute code.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterator, Mapping
from itertools import accumulate, pairwise
from typing import Annotated, Literal

import msgspec
import torch
from safetensors import SafetensorError
from safetensors.torch import load
from torch import Tensor

from gossamer.common.buffers import Data
from gossamer.training.codecs.codec import memory_of, tensor_in
from gossamer.training.pooled_tensors import pooled_empty
from gossamer.training.spec.run_spec import RunSpec, spec_as_toml

HEADER_BYTES_MAX = 16 << 20
PART_VALUES = 1 << 22

ExportType = Literal["fp32", "bf16", "fp16"]
_DTYPES: dict[ExportType, tuple[torch.dtype, str]] = {
    "fp32": (torch.float32, "F32"),
    "bf16": (torch.bfloat16, "BF16"),
    "fp16": (torch.float16, "F16"),
}
_INT64 = (torch.int64, "I64")


class _Entry(msgspec.Struct, frozen=True):
    """A tensor in a header."""

    dtype: str
    shape: list[Annotated[int, msgspec.Meta(ge=0)]]
    data_offsets: tuple[int, int]


def export_parts(
    weights: Mapping[str, Tensor], spec: RunSpec, *, dtype: ExportType, metadata: Mapping[str, str]
) -> Iterator[Data]:
    """Yield ``weights`` as a safetensors file, converting only a few million values at a time to ``dtype``.

    Equal weights give identical bytes. 64-bit integers keep their type. They come first, because a tensor must
    be aligned to its item size.
    """
    types = {name: _INT64 if each.dtype == torch.int64 else _DTYPES[dtype] for name, each in weights.items()}
    names = sorted(weights, key=lambda name: (types[name] != _INT64, name))
    entries: dict[str, object] = {"__metadata__": {**metadata, "format": "pt", "spec": spec_as_toml(spec)}}
    ends = [0, *accumulate(weights[name].numel() * types[name][0].itemsize for name in names)]
    for name, offsets in zip(names, pairwise(ends), strict=True):
        entries[name] = {"dtype": types[name][1], "shape": weights[name].shape, "data_offsets": offsets}
    yield _framed(json.dumps(entries, sort_keys=True, separators=(",", ":")))
    for name in names:
        for part in torch.split(weights[name].detach().flatten(), PART_VALUES):
            yield memory_of(part.to("cpu", types[name][0]))


def safetensors_parts(vectors: dict[str, Tensor], metadata: Mapping[str, str]) -> Iterator[Data]:
    """Yield the safetensors bytes of flat fp32 ``vectors``. Each part is valid only until the next is requested.

    Vectors are removed from the dict as they are written, to free their memory for a concurrent merge.
    """
    entries: dict[str, object] = {"__metadata__": dict(metadata)}
    ends = [0, *accumulate(vector.nbytes for vector in vectors.values())]
    for (name, vector), offsets in zip(vectors.items(), pairwise(ends), strict=True):
        entries[name] = {"dtype": "F32", "shape": [len(vector)], "data_offsets": offsets}
    yield _framed(json.dumps(entries))
    buffer = pooled_empty(min(PART_VALUES, max(map(len, vectors.values()))))
    for vector in map(vectors.pop, list(vectors)):
        for start in range(0, len(vector), PART_VALUES):
            part = vector[start : start + PART_VALUES]
            yield memory_of(buffer[: len(part)].copy_(part))


def _framed(header: str) -> bytes:
    """Return the header with its length prefix, padded so that the tensor data are 8-byte aligned."""
    encoded = header.encode()
    encoded += b" " * (-len(encoded) % 8)
    return len(encoded).to_bytes(8, "little") + encoded


def read_safetensors(data: Data) -> tuple[dict[str, Tensor], dict[str, str]]:
    """Parse tensors and string metadata. Raises ValueError for malformed input.

    If ``data`` is a memory-mapped file of fp32 tensors, they are views of it.
    """
    try:
        tensors = None if isinstance(data, memoryview) else load(data)
        # The library validates the header, but returns metadata only for files on disk.
        length = int.from_bytes(data[:8], "little")
        if length > HEADER_BYTES_MAX:
            raise ValueError(f"a header of {length:,} bytes")
        header = msgspec.json.decode(data[8 : 8 + length], type=dict[str, object])
        metadata = msgspec.convert(header.pop("__metadata__", None) or {}, dict[str, str])
        if tensors is None:
            entries = msgspec.convert(header, dict[str, _Entry])
            is_fp32 = all(entry.dtype == "F32" for entry in entries.values())
            tensors = _views(data[8 + length :], entries) if is_fp32 else load(bytes(data))
    except (SafetensorError, msgspec.DecodeError, KeyError, RuntimeError, TypeError, AttributeError) as error:
        raise ValueError(f"not safetensors: {error}") from error
    return tensors, metadata


def _views(data: Data, entries: Mapping[str, _Entry]) -> dict[str, Tensor]:
    """Return fp32 tensors without copying them, which the library can do only for a file that it opens itself."""
    tensors, end = {}, 0
    for name, entry in sorted(entries.items(), key=lambda item: item[1].data_offsets):
        start, end = end, end + 4 * math.prod(entry.shape)
        if entry.data_offsets != (start, end) or end > len(data):
            raise ValueError(f"not safetensors: {name} has invalid offsets")
        tensors[name] = tensor_in(data[start:end], torch.float32).view(entry.shape)
    if end != len(data):
        raise ValueError("not safetensors: there are bytes after the last tensor")
    return tensors
