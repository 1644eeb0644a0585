"""Reads tensors from safetensors files with positional reads, and detects files that change while they are open.

A memory map would count towards the process's memory, silently show changes to the file, and crash the process if the
file is truncated. An open file stays readable if it is deleted or replaced by another, which Windows refuses.
"""

import math
import os
import weakref
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor

from gossamer.common.system.files import open_descriptor, read_at
from gossamer.training.models.definition.pretrained_config import (
    COPY_AGAIN,
    PretrainedError,
    unreadable,
    unusable,
)
from gossamer.training.safetensors_header import (
    DTYPES,
    LENGTH_BYTES,
    decode_header,
    header_length,
)

READ_BYTES_MAX = 1 << 30
"""macOS rejects reads of 2 GiB or more."""

RESTORE_BASE = "restart the node, which checks the model's files and fetches damaged ones again: gossamer run"


class WeightFile:
    """An open safetensors file. Any thread may read it. It is closed when it and its tensors are no longer used."""

    def __init__(self, path: Path) -> None:
        """Raises PretrainedError."""
        self.path = path
        try:
            self.descriptor = open_descriptor(path, os.O_RDONLY)
            weakref.finalize(self, os.close, self.descriptor)
            self._status = os.fstat(self.descriptor)
            with safe_open(path, framework="numpy"):  # Validates the untrusted header.
                pass
        except OSError as error:
            raise unreadable(path, error) from error
        except SafetensorError as error:
            raise unusable(f"{path}", f"not safetensors: {error}", fix=COPY_AGAIN) from error

    def tensors(self) -> dict[str, StoredTensor]:
        length = header_length(self._read(0, LENGTH_BYTES))
        try:
            entries, _ = decode_header(self._read(LENGTH_BYTES, length))
        except ValueError as error:
            raise unusable(f"{self.path}", f"not safetensors: {error}", fix=COPY_AGAIN) from error
        start = LENGTH_BYTES + length
        return {
            name: StoredTensor(self, start + entry.data_offsets[0], entry.dtype, tuple(entry.shape))
            for name, entry in sorted(entries.items())
        }

    def read_into(self, buffer: memoryview, offset: int) -> None:
        """Fill ``buffer`` with the bytes at ``offset``. Raises PretrainedError."""
        try:
            while buffer and (count := read_at(self.descriptor, buffer[:READ_BYTES_MAX], offset)):
                buffer, offset = buffer[count:], offset + count
        except OSError as error:
            raise self._failed(error) from error
        self.check_unchanged()
        if buffer:
            raise self._changed()

    def check_unchanged(self) -> None:
        """Raise PretrainedError if the file has been written to since it was opened."""
        try:
            status = os.fstat(self.descriptor)
        except OSError as error:
            raise self._failed(error) from error
        if (status.st_size, status.st_mtime_ns) != (self._status.st_size, self._status.st_mtime_ns):
            raise self._changed()

    def is_at_path(self) -> bool:
        """Return False if the file has been deleted, moved or replaced."""
        try:
            return os.path.samestat(self.path.stat(), self._status)
        except OSError:
            return False

    def _read(self, offset: int, size: int) -> bytearray:
        data = bytearray(size)
        self.read_into(memoryview(data), offset)
        return data

    def _changed(self) -> PretrainedError:
        return PretrainedError(
            f"the base model's file {self.path.resolve()} changed while it was in use",
            why="all members must use the same weights; nothing computed from the changed file was kept",
            fix=RESTORE_BASE,
        )

    def _failed(self, error: OSError) -> PretrainedError:
        return PretrainedError(
            f"cannot read the base model's file {self.path.resolve()}: {error.strerror}",
            why="its disk may be disconnected or damaged",
            fix=f"check the disk; then {RESTORE_BASE}",
        )


@dataclass(frozen=True, slots=True)
class StoredTensor:
    """A tensor in a ``WeightFile``, with the interface of safetensors' slices. Indexing reads the data."""

    file: WeightFile
    offset: int
    dtype_name: str
    shape: tuple[int, ...]

    def get_dtype(self) -> str:
        return self.dtype_name

    def get_shape(self) -> list[int]:
        return list(self.shape)

    @property
    def dtype(self) -> torch.dtype:
        if self.dtype_name not in DTYPES:
            raise unusable(f"{self.file.path}", f"it has a tensor of the unsupported dtype {self.dtype_name}")
        return DTYPES[self.dtype_name]

    def __getitem__(self, index: Any, /) -> Tensor:
        if isinstance(index, slice) and index.step is None:
            start, stop, _ = index.indices(self.shape[0])
            offset = self.offset + start * math.prod(self.shape[1:]) * self.dtype.itemsize
            return replace(self, offset=offset, shape=(max(0, stop - start), *self.shape[1:]))[...]
        values = torch.empty(self.shape, dtype=self.dtype, device="cpu")
        self.read_into(values)
        return values[index]

    def as_bytes(self) -> StoredTensor:
        return replace(self, dtype_name="U8", shape=(math.prod(self.shape) * self.dtype.itemsize,))

    def read_into(self, destination: Tensor) -> None:
        """Fill a contiguous CPU tensor of the same size and dtype. Raises PretrainedError."""
        self.file.read_into(bytes_of(destination), self.offset)


def bytes_of(tensor: Tensor) -> memoryview:
    """Return the memory of a contiguous CPU tensor."""
    return tensor.view(-1).view(torch.uint8).numpy().data if tensor.numel() else memoryview(bytearray())
