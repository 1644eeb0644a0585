"""Reading and writing safetensors.

An export holds the model's tensors under their own names, the caller's string metadata, and the run spec as
TOML under the key ``spec``. ``read_safetensors`` is the only reader of safetensors bytes. It accepts
untrusted input and cannot execute code.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from itertools import accumulate, pairwise
from typing import Literal

import torch
from safetensors import SafetensorError
from safetensors.torch import load, save
from torch import Tensor

from gossamer.common.buffers import Data
from gossamer.training.codecs.codec import memory_of
from gossamer.training.pooled_tensors import pooled_empty
from gossamer.training.spec.run_spec import RunSpec, spec_as_toml

HEADER_BYTES_MAX = 16 << 20
PART_VALUES = 1 << 22

ExportType = Literal["fp32", "bf16", "fp16"]
_DTYPES: dict[ExportType, torch.dtype] = {
    "fp32": torch.float32,
    "bf16": torch.bfloat16,
    "fp16": torch.float16,
}


def export_safetensors(
    weights: Mapping[str, Tensor],
    spec: RunSpec,
    *,
    dtype: ExportType = "fp32",
    metadata: Mapping[str, str],
) -> bytes:
    """Serialize named fp32 ``weights`` as ``dtype``. Equal weights give identical bytes."""
    tensors = {name: weights[name].to("cpu", _DTYPES[dtype]).clone() for name in sorted(weights)}
    data = save(tensors, metadata={**metadata, "format": "pt", "spec": spec_as_toml(spec)})
    # Sort the keys of the header, because the library writes metadata in random order.
    length = int.from_bytes(data[:8], "little")
    header = json.dumps(json.loads(data[8 : 8 + length]), sort_keys=True, separators=(",", ":"))
    return _framed(header) + data[8 + length :]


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


def read_safetensors(data: bytes) -> tuple[dict[str, Tensor], dict[str, str]]:
    """Parse tensors and string metadata. Raises ValueError for malformed input."""
    try:
        tensors = load(data)
        # The library validates the header, but returns metadata only for files on disk.
        length = int.from_bytes(data[:8], "little")
        if length > HEADER_BYTES_MAX:
            raise ValueError(f"a header of {length:,} bytes")
        metadata = json.loads(data[8 : 8 + length]).get("__metadata__") or {}
    except (SafetensorError, KeyError, RuntimeError, TypeError, AttributeError) as error:
        raise ValueError(f"not safetensors: {error}") from error
    return tensors, {str(key): str(value) for key, value in metadata.items()}
