"""Lazy access to the tensors of a safetensors checkpoint, under the names that its files use.

Some models are published only in mxfp4 (gpt-oss) or mainly in FP8 (Mistral 3), and many also in the 4 bits of
bitsandbytes. Their quantized tensors are presented as ordinary ones, so that loading and exports treat all
checkpoints the same.
"""

import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor

from gossamer.training.models.definition.pretrained_config import COPY_AGAIN, FP8_BLOCK, unreadable, unusable
from gossamer.training.models.formats.dequantization import dequantize_fp8, dequantize_mxfp4, fp8_scales
from gossamer.training.models.formats.four_bit import STATE_SUFFIXES, StoredFourBit
from gossamer.training.models.formats.weight_files import StoredTensor, WeightFile

WEIGHT_DTYPES = {"F32": torch.float32, "BF16": torch.bfloat16, "F16": torch.float16}
"""The dtypes accepted as weights, by their names in safetensors."""

MXFP4_BLOCK_BYTES = 16
"""Each byte holds two values, and the values of a block share one scale."""


class LazyTensor(Protocol):
    """The interface of safetensors' slices. Indexing reads the data."""

    def get_dtype(self) -> str: ...

    def get_shape(self) -> list[int]: ...

    def __getitem__(self, index: Any, /) -> Tensor: ...


class Checkpoint:
    """Open weight files, and their tensors by name with quantized ones dequantized. Any thread may read them."""

    def __init__(self, paths: Sequence[Path]) -> None:
        """Raises PretrainedError."""
        self.files = [WeightFile(path) for path in paths]
        self.tensors = dequantized(
            {name: each for file in self.files for name, each in file.tensors().items()}
        )


@contextlib.contextmanager
def open_checkpoint(files: Sequence[Path], *, mapped: bool = False) -> Iterator[dict[str, LazyTensor]]:
    """Yield the tensors in ``files`` by name, with quantized ones dequantized. Raises PretrainedError.

    If ``mapped``, unquantized tensors are views of the files instead of copies.
    """
    tensors = Checkpoint(files).tensors
    with contextlib.ExitStack() as opened:
        for file in files if mapped else ():
            views = opened.enter_context(_map_file(file))
            tensors |= {name: views[name] for name in views if isinstance(tensors.get(name), StoredTensor)}
        yield tensors


@contextlib.contextmanager
def _map_file(file: Path) -> Iterator[dict[str, LazyTensor]]:
    try:
        handle: Any = safe_open(file, framework="pt", device="cpu")
    except OSError as error:
        raise unreadable(file, error) from error
    except SafetensorError as error:
        raise unusable(f"{file}", f"not safetensors: {error}", fix=COPY_AGAIN) from error
    with handle:
        yield {name: handle.get_slice(name) for name in handle.keys()}  # noqa: SIM118 - not a mapping


def dequantized(stored: dict[str, LazyTensor]) -> dict[str, LazyTensor]:
    """Replace the values and scales of each quantized tensor with one lazy tensor. Raises PretrainedError."""
    tensors = dict(stored)
    for name, tensor in stored.items():
        stem = name.removesuffix("_blocks")
        if name.endswith(STATE_SUFFIXES):
            key = name.rpartition(".quant_state.")[0]
            tensors[key] = StoredFourBit.take(key, tensors.pop(name), tensors)
        elif name not in tensors:
            continue
        elif tensor.get_dtype() == "U8" and stem != name and f"{stem}_scales" in tensors:
            tensors[stem] = _Mxfp4(stem, tensors.pop(name), tensors.pop(f"{stem}_scales"))
        elif tensor.get_dtype() == "F8_E4M3" and f"{name}_scale_inv" in tensors:
            tensors[name] = _Fp8(name, tensor, tensors.pop(f"{name}_scale_inv"))
            # Activations are not quantized here, so their scales have no use.
            tensors.pop(f"{name.removesuffix('.weight')}.activation_scale", None)
            tensors.pop(f"{name}_activation_scale", None)
    return tensors


@dataclass(frozen=True, slots=True)
class _Mxfp4:
    """The experts of one layer: ``blocks`` (experts, outputs, blocks, 16) and one exponent per block."""

    name: str
    blocks: LazyTensor
    scales: LazyTensor

    def __post_init__(self) -> None:
        shape = self.scales.get_shape()
        fits = len(shape) == 3 and all(shape) and self.blocks.get_shape() == [*shape, MXFP4_BLOCK_BYTES]
        if not fits or self.scales.get_dtype() != "U8":
            raise _bad_scales(self.name)

    def get_dtype(self) -> str:
        return "BF16"

    def get_shape(self) -> list[int]:
        experts, outputs, blocks = self.scales.get_shape()
        return [experts, blocks * 2 * MXFP4_BLOCK_BYTES, outputs]

    def __getitem__(self, index: Any, /) -> Tensor:
        return self.dequantize(self.blocks[...], self.scales[...])[index]

    @property
    def parts(self) -> tuple[StoredTensor, StoredTensor]:
        return _stored(self.blocks), _stored(self.scales)

    def dequantize(self, blocks: Tensor, scales: Tensor) -> Tensor:
        return dequantize_mxfp4(blocks, scales)


@dataclass(frozen=True, slots=True)
class _Fp8:
    """FP8 matrices with one scale each, or with one per square block of ``FP8_BLOCK`` rows."""

    name: str
    values: LazyTensor
    scales: LazyTensor

    def __post_init__(self) -> None:
        shape, grid = self.values.get_shape(), self.scales.get_shape()
        grids = [[], [1], [*shape[:-2], 1, 1], [*shape[:-2], *(-(-size // FP8_BLOCK) for size in shape[-2:])]]
        if len(shape) < 2 or grid not in grids or self.scales.get_dtype() not in WEIGHT_DTYPES:
            raise _bad_scales(self.name)

    def get_dtype(self) -> str:
        return "BF16"

    def get_shape(self) -> list[int]:
        return self.values.get_shape()

    def __getitem__(self, index: Any, /) -> Tensor:
        scales = fp8_scales(self.scales[...], self.get_shape())
        return (self.values[index].float() * scales[index]).bfloat16()

    @property
    def parts(self) -> tuple[StoredTensor, StoredTensor]:
        return _stored(self.values).as_bytes(), _stored(self.scales)

    def dequantize(self, values: Tensor, scales: Tensor) -> Tensor:
        return dequantize_fp8(values.view(self.get_shape()), scales)


PackedTensor = _Mxfp4 | _Fp8
"""Its ``parts`` can be read as they are stored, and ``dequantize`` takes their values on any device."""


def _stored(tensor: LazyTensor) -> StoredTensor:
    assert isinstance(tensor, StoredTensor)
    return tensor


def _bad_scales(name: str) -> Exception:
    return unusable(
        "the weights",
        f"the scales of the quantized tensor {name[:200]} have an unsupported shape or dtype",
        fix="choose the repository or folder with the unquantized weights, whose name often ends in -BF16",
    )
