"""The canonical serialization of the base weights that a run starts from in one-byte mode.

Tensors are fp32, little-endian and concatenated in name order. Other dtypes are rejected, not converted,
because all nodes must start from identical bits.
"""

import math
from collections.abc import Mapping
from pathlib import Path

import torch
from torch import Tensor

from gossamer.common.errors import GossamerError
from gossamer.training.serialization import read_safetensors

Shapes = Mapping[str, tuple[int, ...]]


class BaseError(GossamerError):
    """The base weights are missing, unreadable or do not match the run."""


def base_to_bytes(weights: Mapping[str, Tensor]) -> bytes:
    return b"".join(
        weights[name].detach().cpu().contiguous().view(-1).numpy().astype("<f4").tobytes()
        for name in sorted(weights)
    )


def base_from_bytes(data: bytes, shapes: Shapes) -> dict[str, Tensor]:
    sizes = {name: math.prod(shape) for name, shape in shapes.items()}
    if len(data) != 4 * sum(sizes.values()):
        raise _unusable(f"{len(data):,} bytes, but the model needs {4 * sum(sizes.values()):,}")
    values = torch.frombuffer(bytearray(data), dtype=torch.float32)
    weights, start = {}, 0
    for name in sorted(sizes):
        weights[name] = values[start : start + sizes[name]].view(shapes[name])
        start += sizes[name]
    if fault := mismatch_of(weights, shapes):
        raise _unusable(fault)
    return weights


def load_base(path: Path, shapes: Shapes) -> dict[str, Tensor]:
    """Load weights from a safetensors file, such as ``gossamer export`` writes. Raises BaseError."""
    try:
        weights, _ = read_safetensors(path.read_bytes())
    except OSError as error:
        raise _unusable(f"cannot read {path}: {error.strerror}") from error
    except ValueError as error:
        raise _unusable(f"{path} is {error}") from error
    if fault := mismatch_of(weights, shapes):
        raise _unusable(f"{path}: {fault}")
    return weights


def mismatch_of(weights: Mapping[str, Tensor], shapes: Shapes) -> str:
    """Return why ``weights`` do not fit a model with these ``shapes``, or "" if they do."""
    for name in sorted(weights.keys() ^ shapes.keys()):
        return f"the base {'lacks' if name in shapes else 'has an unexpected tensor'} {name}"
    for name, shape in shapes.items():
        if tuple(weights[name].shape) != shape:
            return f"{name} has shape {tuple(weights[name].shape)} in the base, {shape} in the model"
        if weights[name].dtype != torch.float32:
            return f"{name} is {weights[name].dtype} in the base, and must be torch.float32"
        if not bool(torch.isfinite(weights[name]).all()):
            return f"{name} has an element that is not finite"
    return ""


def shapes_of(model: torch.nn.Module) -> dict[str, tuple[int, ...]]:
    return {name: tuple(parameter.shape) for name, parameter in model.named_parameters()}


def _unusable(reason: str) -> BaseError:
    return BaseError(
        f"cannot start from these weights: {reason}",
        why="all nodes of a run must start from identical weights",
        fix="export them from the run that trained them: gossamer export --out base.safetensors",
    )
