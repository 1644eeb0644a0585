"""Writes a GGUF file one tensor at a time, in whatever order the tensors arrive.

The file gets its final name only when it is complete. Until then it is a sparse file of the final size, so
another process can tell the progress from its allocated blocks.
"""

from __future__ import annotations

import contextlib
import fcntl
import math
import os
import shutil
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

import gguf
import numpy as np
import torch

from gossamer.training.publish.gguf.architectures import Part
from gossamer.training.publish.gguf.errors import GgufError, unsupported
from gossamer.training.publish.unfinished import partial_path

FILE_TYPES = {
    torch.float32: gguf.LlamaFileType.ALL_F32,
    torch.bfloat16: gguf.LlamaFileType.MOSTLY_BF16,
    torch.float16: gguf.LlamaFileType.MOSTLY_F16,
}
_TENSOR_TYPES = {
    torch.float32: gguf.GGMLQuantizationType.F32,
    torch.bfloat16: gguf.GGMLQuantizationType.BF16,
    torch.float16: gguf.GGMLQuantizationType.F16,
}
_ALWAYS_FP32 = ("position_embd.weight", "ffn_gate_inp.weight")
"""llama.cpp needs these matrices in fp32, like all vectors."""

HEADER_BYTES_MAX = 64 << 20
"""The space reserved for the metadata. The largest vocabularies need about 15 MiB."""


class DiskFull(GgufError):
    """The file would not fit on the disk."""


@dataclass(slots=True)
class _Slot:
    shape: tuple[int, ...]
    dtype: torch.dtype
    offset: int
    written: int = 0

    @property
    def size(self) -> int:
        return math.prod(self.shape) * self.dtype.itemsize


def write_tensor_file(
    out: Path, writer: gguf.GGUFWriter, planned: Sequence[Part], parts: Iterable[Part], dtype: torch.dtype
) -> None:
    """Write the metadata in ``writer`` and the values in ``parts``. Raises GgufError or OSError.

    ``planned`` has the names and shapes of all tensors. Other ``parts``, such as a copy of a tied one, are skipped.
    """
    slots, size = _allocate(writer, planned, dtype)
    with _partial_file(out) as partial:
        _check_free_space(out, size + HEADER_BYTES_MAX)
        with contextlib.closing(writer):
            writer.write_header_to_file(partial)
            writer.write_kv_data_to_file()
            writer.write_ti_data_to_file()
        start = writer.ggml_pad(partial.stat().st_size, writer.data_alignment)
        with partial.open("r+b") as file:
            file.truncate(start + size)
            for part in parts:
                if part.name in slots:
                    _write_part(file, start, slots[part.name], part)
            for name, slot in slots.items():
                if slot.written != slot.size:
                    raise unsupported(f"its checkpoint does not have the tensor {name} in the usual form")
            file.flush()
            os.fsync(file.fileno())
        partial.replace(out)


def _allocate(
    writer: gguf.GGUFWriter, planned: Sequence[Part], dtype: torch.dtype
) -> tuple[dict[str, _Slot], int]:
    """Declare the tensors to ``writer``. Return their places in the data section, and its size."""
    slots, offset = {}, 0
    for name, values, _ in planned:
        stored = torch.float32 if values.dim() == 1 or name.endswith(_ALWAYS_FP32) else dtype
        slot = slots[name] = _Slot(tuple(values.shape), stored, offset)
        writer.add_tensor_info(name, slot.shape, np.dtype(np.float32), slot.size, _TENSOR_TYPES[stored])
        offset += writer.ggml_pad(slot.size, writer.data_alignment)
    return slots, offset


def _write_part(file: BinaryIO, start: int, slot: _Slot, part: Part) -> None:
    data = part.values.detach().to(slot.dtype).contiguous().view(torch.uint8).numpy()
    expected = slot.shape[1:] if len(slot.shape) == 3 and part.values.dim() == 2 else slot.shape
    if part.values.shape != expected or (part.expert + 1) * data.nbytes > slot.size:
        raise unsupported(f"its checkpoint does not have the tensor {part.name} in the usual form")
    file.seek(start + slot.offset + part.expert * data.nbytes)
    file.write(data.data)
    slot.written += data.nbytes


@contextlib.contextmanager
def _partial_file(out: Path) -> Iterator[Path]:
    """Yield the empty, locked file that will become ``out``, and remove it if the block fails."""
    partial = partial_path(out)
    with partial.open("ab") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise GgufError(
                f"another export is writing {out}",
                why="a node finishes an export even if the command that requested it was interrupted",
                fix="wait until the file appears    or choose another path: gossamer export --out PATH",
            ) from error
        try:
            os.truncate(partial, 0)
            yield partial
        except BaseException:
            partial.unlink(missing_ok=True)
            raise


def _check_free_space(out: Path, needed: int) -> None:
    free = shutil.disk_usage(out.parent).free
    if needed > free:
        raise DiskFull(
            f"not enough disk space for {out}: {needed >> 20:,} MiB needed, {free >> 20:,} MiB free",
            why="a GGUF file holds the whole model, and an earlier file is replaced only when the new one is complete",
            fix="free some space    or choose another disk: gossamer export --out PATH",
        )
