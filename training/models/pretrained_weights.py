"""The weights of a Hugging Face model in a directory: which files hold them, and the way into a model.

Owns the reading of checkpoints, in one file or many. Files are mapped into memory and never read whole: a tensor that
is wanted as it is stored stays in its file, so that processes on one machine share it, and another is converted
once.

Relies on: safetensors for headers, which may be anyone's; transformers for the names that its versions gave to tensors,
and for tying.
"""

from __future__ import annotations

import contextlib
import json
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
"""Names the files of a checkpoint in parts."""

INDEX_BYTES_MAX = 64 << 20

CPU = torch.device("cpu")

_DTYPES = {"F32": torch.float32, "BF16": torch.bfloat16, "F16": torch.float16}
"""What weights may be stored in; masks and the like are left out."""


def checkpoint_files(directory: Path) -> list[Path]:
    """The files that hold the weights in ``directory``, by name. Raises PretrainedError where there are none."""
    if (directory / WEIGHTS).is_file():
        return [directory / WEIGHTS]
    if not (directory / INDEX).is_file():
        raise PretrainedError(
            f"there is no {WEIGHTS} in {directory}",
            why="weights are read from safetensors and from nothing else: older formats can carry code",
            fix="write it: AutoModelForCausalLM.from_pretrained(DIRECTORY).save_pretrained(DIRECTORY), in Python",
        )
    try:
        return [directory / name for name in names_in_index((directory / INDEX).read_bytes())]
    except OSError as error:
        raise unreadable(directory / INDEX, error) from error
    except ValueError as error:
        raise unusable(f"{directory / INDEX}", str(error), fix=COPY_AGAIN) from error


def names_in_index(index: bytes) -> list[str]:
    """The files of a checkpoint in parts, by what its index says. Raises ValueError."""
    if len(index) > INDEX_BYTES_MAX:
        raise ValueError(f"longer than {INDEX_BYTES_MAX:,} bytes")
    try:
        names = sorted(set(json.loads(index)["weight_map"].values()))
        if any(Path(name).name != name or not name.endswith(".safetensors") for name in names):
            raise ValueError("it names files elsewhere, or of another kind")
    except (KeyError, TypeError, AttributeError, RecursionError) as error:
        raise ValueError(f"it maps no weights to files: {error}") from error
    return names


def stored_dtype(files: Sequence[Path]) -> torch.dtype:
    """What most of the weights in ``files`` are stored in. Raises PretrainedError."""
    sizes: dict[torch.dtype, int] = {}
    with contextlib.ExitStack() as opened:
        for part in _opened(files, opened).values():
            dtype = _DTYPES[part.get_dtype()]
            sizes[dtype] = sizes.get(dtype, 0) + torch.Size(part.get_shape()).numel()
    return max(sizes, key=lambda dtype: sizes[dtype], default=torch.float32)


def load(
    config: str,
    files: Sequence[Path],
    *,
    dtype: torch.dtype,
    device: torch.device = CPU,
    quantised: bool = False,
) -> Any:
    """The model of ``config`` with the weights in ``files``, held on ``device`` as ``dtype``, or in 4 bits.

    Raises PretrainedError unless they are exactly the weights of that model.
    """
    how: dict[str, Any] = {} if device == CPU else {"device_map": {"": device}}
    if quantised:
        how["quantization_config"] = huggingface.four_bits(dtype)
    where = f"the weights in {files[0].parent}"
    sketch = huggingface.build(config, torch.device("meta"))
    with contextlib.ExitStack() as opened:
        try:
            model, info = type(sketch).from_pretrained(
                None,
                config=sketch.config,
                state_dict=_opened(files, opened),
                dtype=dtype,
                output_loading_info=True,
                **how,
            )
        except (RuntimeError, ValueError, KeyError, TypeError) as error:
            raise unusable(where, huggingface.first_line(error)) from error
    for name in sorted(info["missing_keys"]):
        raise unusable(where, f"{name} is missing, or not fp32, bf16 or fp16")
    for name in sorted(info["unexpected_keys"]):
        raise unusable(where, f"the model that {CONFIG} describes has no {name}")
    return model


def _opened(files: Sequence[Path], opened: contextlib.ExitStack) -> dict[str, Any]:
    """The tensors of all ``files`` by name, none of them read yet."""
    tensors: dict[str, Any] = {}
    for file in files:
        try:
            held = opened.enter_context(safe_open(file, framework="pt", device="cpu"))
            parts = {name: held.get_slice(name) for name in held.keys()}  # noqa: SIM118 - it is no mapping
        except OSError as error:
            raise unreadable(file, error) from error
        except SafetensorError as error:
            raise unusable(f"{file}", f"not safetensors: {error}", fix=COPY_AGAIN) from error
        tensors |= {name: part for name, part in parts.items() if part.get_dtype() in _DTYPES}
    return tensors
