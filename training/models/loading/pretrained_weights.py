"""Loads the weights of a Hugging Face model from one or more safetensors files.

For the CPU, files are memory-mapped. A tensor that already has the requested dtype stays file-backed, so processes on
one machine share it; others are converted once. safetensors validates the untrusted headers, and transformers
handles legacy tensor names and weight tying.
"""

import copy
import json
import math
import os
import statistics
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from gossamer.common.out_of_memory import FREE_MEMORY, is_out_of_memory
from gossamer.common.system.files import write_text
from gossamer.training.devices.capabilities import is_thread_safe
from gossamer.training.models import huggingface
from gossamer.training.models.definition.pretrained_config import (
    CONFIG,
    COPY_AGAIN,
    SAVE_AGAIN,
    PretrainedError,
    unreadable,
    unusable,
)
from gossamer.training.models.formats.checkpoint import WEIGHT_DTYPES, LazyTensor, open_checkpoint
from gossamer.training.models.formats.weight_files import WeightFile
from gossamer.training.models.loading.adapter_folder import model_folder

WEIGHTS = "model.safetensors"
INDEX = "model.safetensors.index.json"

INDEX_BYTES_MAX = 64 << 20
SAMPLED_ROWS = 128

CPU = torch.device("cpu")


def checkpoint_files(directory: Path) -> list[Path]:
    """Return the sorted weight files of the model in ``directory``, or of its base. Raises PretrainedError."""
    directory = model_folder(directory)
    if (directory / WEIGHTS).is_file():
        return [directory / WEIGHTS]
    if not (directory / INDEX).is_file():
        raise PretrainedError(
            f"there is no {WEIGHTS} in {directory}",
            why="only safetensors files are read, because older formats can carry code",
            fix="write it: AutoModelForCausalLM.from_pretrained(DIRECTORY).save_pretrained(DIRECTORY), in Python",
        )
    try:
        return [directory / name for name in names_in_index((directory / INDEX).read_bytes())]
    except OSError as error:
        raise unreadable(directory / INDEX, error) from error
    except ValueError as error:
        raise unusable(f"{directory / INDEX}", str(error), fix=COPY_AGAIN) from error


def names_in_index(index: bytes) -> list[str]:
    """Return the file names in a sharded checkpoint's index. Raises ValueError."""
    if len(index) > INDEX_BYTES_MAX:
        raise ValueError(f"longer than {INDEX_BYTES_MAX:,} bytes")
    try:
        names = sorted(set(json.loads(index)["weight_map"].values()))
        if any(Path(name).name != name or not name.endswith(".safetensors") for name in names):
            raise ValueError("it lists files in other directories, or files that are not safetensors")
    except (KeyError, TypeError, AttributeError, RecursionError) as error:
        raise ValueError(f"it has no valid weight_map: {error}") from error
    return names


def write_index(files: Sequence[Path]) -> None:
    """Write the index that transformers needs to load ``files`` from their folder. Raises PretrainedError, OSError."""
    if [file.name for file in files] == [WEIGHTS]:
        return
    weight_map: dict[str, str] = {}
    for file in files:
        weight_map |= dict.fromkeys(WeightFile(file).tensors(), file.name)
    index = {"metadata": {"total_size": sum(file.stat().st_size for file in files)}, "weight_map": weight_map}
    write_text(files[0].parent / INDEX, json.dumps(index, indent=2))


def stored_dtype(files: Sequence[Path]) -> torch.dtype:
    """Return the dtype of most of the weights in ``files``. Raises PretrainedError."""
    sizes: dict[torch.dtype, int] = {}
    with open_checkpoint(files) as tensors:
        for part in _weights(tensors).values():
            dtype = WEIGHT_DTYPES[part.get_dtype()]
            sizes[dtype] = sizes.get(dtype, 0) + torch.Size(part.get_shape()).numel()
    return max(sizes, key=lambda dtype: sizes[dtype], default=torch.float32)


def typical_matrix(files: Sequence[Path], keys: Container[str] | None = None) -> tuple[float, float]:
    """Return the median root mean square of the matrices in ``files``, and the median of their smaller dimensions.

    ``keys`` selects the tensors, by default all. Reads only the first rows of each matrix. Raises PretrainedError.
    """
    magnitudes, widths = [], []
    with open_checkpoint(files) as tensors:
        for key, part in _weights(tensors).items():
            if (keys is None or key in keys) and len(shape := part.get_shape()) == 2 and min(shape):
                sample = part[: min(SAMPLED_ROWS, shape[0])].double().nan_to_num(0.0, 0.0, 0.0)
                magnitudes.append(math.sqrt(sample.square().mean().item()))
                widths.append(min(shape))
    return statistics.median(magnitudes or [0.0]), statistics.median(widths or [1])


def load(
    config: str,
    files: Sequence[Path],
    *,
    dtype: torch.dtype,
    device: torch.device = CPU,
    deferred: Container[str] = (),
) -> Any:
    """Load the model. Raises PretrainedError unless ``files`` match ``config`` exactly.

    The tensors with the keys ``deferred`` are validated but not read, and their parameters are left on ``meta``.
    """
    options: dict[str, Any] = {} if device == CPU else {"device_map": {"": device}}
    where = f"the weights in {files[0].parent}"
    skeleton = huggingface.skeleton_of(config)
    if not is_thread_safe(device):
        os.environ["HF_DEACTIVATE_ASYNC_LOAD"] = "1"  # Otherwise several threads copy weights to the device.
    with open_checkpoint(files, mapped=device == CPU and not deferred) as tensors:
        weights = {
            key: _Deferred(each) if key in deferred else each for key, each in _weights(tensors).items()
        }
        try:
            model, info = type(skeleton).from_pretrained(
                None,
                config=copy.deepcopy(skeleton.config),
                state_dict=weights | _integer_buffers(tensors, skeleton),
                dtype=dtype,
                output_loading_info=True,
                use_kernels=False,
                **options,
            )
        except (RuntimeError, ValueError, KeyError, TypeError) as error:
            if is_out_of_memory(error):
                raise
            if "automatic conversion" in str(error):  # transformers hides the original error.
                reason = "fusing their experts failed, usually for lack of memory"
                raise unusable(where, reason, fix=[FREE_MEMORY, f"or {SAVE_AGAIN}"]) from error
            raise unusable(where, huggingface.first_line(error)) from error
    for name in sorted(info["missing_keys"]):
        raise unusable(where, f"{name} is missing, or not fp32, bf16 or fp16")
    for name in sorted(info["unexpected_keys"]):
        raise unusable(where, f"the model that {CONFIG} describes has no {name}")
    return model


@dataclass(frozen=True, slots=True)
class _Deferred:
    """Gives transformers a tensor on ``meta`` when it reads ``stored`` with ``tensor[...].to(device, dtype)``."""

    stored: LazyTensor

    def __getitem__(self, index: Any) -> _Deferred:
        return self

    def to(self, device: object = None, dtype: torch.dtype | None = None) -> torch.Tensor:
        return torch.empty(self.stored.get_shape(), dtype=dtype, device="meta")


def _weights(tensors: Mapping[str, LazyTensor]) -> dict[str, LazyTensor]:
    """Leave out tensors of other dtypes, such as the attention masks in older checkpoints."""
    return {name: tensor for name, tensor in tensors.items() if tensor.get_dtype() in WEIGHT_DTYPES}


def _integer_buffers(tensors: Mapping[str, LazyTensor], skeleton: Any) -> dict[str, LazyTensor]:
    buffers = huggingface.persistent_buffers(skeleton).items()
    endings = {name.rpartition(".")[2] for name, buffer in buffers if not buffer.is_floating_point()}
    return {name: tensor for name, tensor in tensors.items() if name.rpartition(".")[2] in endings}
