"""The header of a safetensors file, for code that reads or writes a file in parts, which the library cannot do."""

import json
from collections.abc import Mapping
from typing import Annotated, Any

import msgspec
import torch

from gossamer.common.buffers import Data

LENGTH_BYTES = 8
"""A file starts with the length of its JSON header."""

DTYPES = {
    "F64": torch.float64,
    "F32": torch.float32,
    "BF16": torch.bfloat16,
    "F16": torch.float16,
    "F8_E4M3": torch.float8_e4m3fn,
    "F8_E5M2": torch.float8_e5m2,
    "I64": torch.int64,
    "I32": torch.int32,
    "I16": torch.int16,
    "I8": torch.int8,
    "U64": torch.uint64,
    "U32": torch.uint32,
    "U16": torch.uint16,
    "U8": torch.uint8,
    "BOOL": torch.bool,
    "C64": torch.complex64,
}
"""By their names in safetensors."""
_DTYPE_NAMES = {dtype: name for name, dtype in DTYPES.items()}


class TensorHeader(msgspec.Struct, frozen=True):
    """A tensor's entry in a header. It can stand in for a ``LazyTensor`` without data."""

    dtype: Annotated[str, msgspec.Meta(max_length=32)]
    shape: Annotated[list[Annotated[int, msgspec.Meta(ge=0)]], msgspec.Meta(max_length=64)]
    data_offsets: tuple[int, int]

    def get_dtype(self) -> str:
        return self.dtype

    def get_shape(self) -> list[int]:
        return self.shape

    def __getitem__(self, index: Any, /) -> torch.Tensor:
        return torch.empty(self.shape, device="meta")[index]


def lay_out(tensors: Mapping[str, torch.Tensor]) -> dict[str, TensorHeader]:
    """Return the entries of ``tensors`` if they are stored in this order. They may be on the meta device."""
    entries, end = {}, 0
    for name, tensor in tensors.items():
        start, end = end, end + tensor.nbytes
        entries[name] = TensorHeader(_DTYPE_NAMES[tensor.dtype], list(tensor.shape), (start, end))
    return entries


def encode_header(
    entries: Mapping[str, TensorHeader],
    metadata: Mapping[str, str],
    *,
    sort_keys: bool = False,
    compact: bool = True,
) -> bytes:
    """Return everything that precedes the tensors' data, padded so that the data is 8-byte aligned.

    Files are identified by their hashes, so each kind of file must keep its ``sort_keys`` and ``compact``.
    """
    header = {"__metadata__": dict(metadata), **msgspec.to_builtins(entries)}
    text = json.dumps(header, sort_keys=sort_keys, separators=(",", ":") if compact else None).encode()
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(LENGTH_BYTES, "little") + text


def header_length(start: Data | bytearray) -> int:
    """Return the length that the ``start`` of a file claims for its JSON header."""
    return int.from_bytes(start[:LENGTH_BYTES], "little")


def decode_header(text: Data | bytearray) -> tuple[dict[str, TensorHeader], dict[str, str]]:
    """Parse an untrusted JSON header into its entries and metadata, without checking offsets. Raises ValueError."""
    try:
        header = msgspec.json.decode(text, type=dict[str, Any])
        metadata = msgspec.convert(header.pop("__metadata__", None) or {}, dict[str, str])
        return msgspec.convert(header, dict[str, TensorHeader]), metadata
    except (msgspec.DecodeError, RecursionError) as error:
        raise ValueError(str(error)) from error
