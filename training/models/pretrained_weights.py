"""Loads the weights of a Hugging Face model from one or more safetensors files.

Files are memory-mapped. A tensor that already has the requested dtype stays file-backed, so processes on one
machine share it; others are converted once. safetensors validates the untrusted headers, and transformers
handles legacy tensor names and weight tying.
"""

from __future__ import annotations

import contextlib
import json
import math
import statistics
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open

from gossamer.training.models import huggingface
from gossamer.training.models.pretrained_config import (
    CONFIG,
    COPY_AGAIN,
    PretrainedError,
    unreadable,
    unusable,
)

WEIGHTS = "model.safetensors"
INDEX = "model.safetensors.index.json"

INDEX_BYTES_MAX = 64 << 20
SAMPLED_ROWS = 128

CPU = torch.device("cpu")

_DTYPES = {"F32": torch.float32, "BF16": torch.bfloat16, "F16": torch.float16}
"""The dtypes accepted as weights. Other tensors, such as masks, are ignored."""


def checkpoint_files(directory: Path) -> list[Path]:
    """Return the weight files in ``directory``, sorted by name. Raises PretrainedError if there are none."""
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


def stored_dtype(files: Sequence[Path]) -> torch.dtype:
    """Return the dtype of most of the weights in ``files``. Raises PretrainedError."""
    sizes: dict[torch.dtype, int] = {}
    with contextlib.ExitStack() as opened:
        for part in _opened(files, opened).values():
            dtype = _DTYPES[part.get_dtype()]
            sizes[dtype] = sizes.get(dtype, 0) + torch.Size(part.get_shape()).numel()
    return max(sizes, key=lambda dtype: sizes[dtype], default=torch.float32)


def typical_matrix(files: Sequence[Path]) -> tuple[float, float]:
    """Return the median root mean square of the matrices in ``files``, and the median of their smaller dimensions.

    Reads only the first rows of each matrix. Raises PretrainedError.
    """
    magnitudes, widths = [], []
    with contextlib.ExitStack() as opened:
        for part in _opened(files, opened).values():
            if len(shape := part.get_shape()) == 2 and min(shape):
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
    quantised: bool = False,
) -> Any:
    """Load the model, in 4 bits if ``quantised``. Raises PretrainedError unless ``files`` match ``config`` exactly."""
    options: dict[str, Any] = {} if device == CPU else {"device_map": {"": device}}
    if quantised:
        options["quantization_config"] = huggingface.four_bit_config(dtype)
    where = f"the weights in {files[0].parent}"
    skeleton = huggingface.build(config, torch.device("meta"))
    with contextlib.ExitStack() as opened:
        try:
            model, info = type(skeleton).from_pretrained(
                None,
                config=skeleton.config,
                state_dict=_opened(files, opened),
                dtype=dtype,
                output_loading_info=True,
                **options,
            )
        except (RuntimeError, ValueError, KeyError, TypeError) as error:
            raise unusable(where, huggingface.first_line(error)) from error
    for name in sorted(info["missing_keys"]):
        raise unusable(where, f"{name} is missing, or not fp32, bf16 or fp16")
    for name in sorted(info["unexpected_keys"]):
        raise unusable(where, f"the model that {CONFIG} describes has no {name}")
    return model


def _opened(files: Sequence[Path], opened: contextlib.ExitStack) -> dict[str, Any]:
    tensors: dict[str, Any] = {}
    for file in files:
        try:
            handle = opened.enter_context(safe_open(file, framework="pt", device="cpu"))
            parts = {name: handle.get_slice(name) for name in handle.keys()}  # noqa: SIM118 - not a mapping
        except OSError as error:
            raise unreadable(file, error) from error
        except SafetensorError as error:
            raise unusable(f"{file}", f"not safetensors: {error}", fix=COPY_AGAIN) from error
        tensors |= {name: part for name, part in parts.items() if part.get_dtype() in _DTYPES}
    return tensors
