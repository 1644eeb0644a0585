"""The part of a program's state that merges do not carry, and the file that holds it.

That is the position of its schedulers, the buffers that cannot be averaged, and the frozen parameters that change. The
program writes the file, and its node passes it to members that join.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta
from safetensors.torch import save
from torch import Tensor

from gossamer.common.errors import GossamerError
from gossamer.gossip.messages import Count
from gossamer.training.inner.learner import Snapshot
from gossamer.training.serialization import read_safetensors, safetensors_parts

FILE = "program-state.safetensors"
TENSOR_BYTES_MIN, TENSOR_BYTES_PER_VALUE, TENSOR_BYTES_MAX = 64 << 20, 16, 1 << 30

Amount = Annotated[float, Meta(ge=0, le=1 << 53)]


class SchedulerPosition(msgspec.Struct, frozen=True):
    count: Amount
    """How often the scheduler has stepped."""
    since: Count
    """The optimizer step after which it last stepped."""
    rates: list[Amount] = []
    """The learning rates of a scheduler that follows a metric."""


class ProgramPosition(msgspec.Struct, frozen=True):
    step: Count = 0
    steps: Count = 0
    """The program's length, or 0 if it has not stated one."""
    schedulers: list[SchedulerPosition | None] = []


class ProgramState(NamedTuple):
    position: ProgramPosition
    tensors: Mapping[str, Tensor]


def tensor_bytes_max(values: int) -> int:
    """Return the limit on the stored tensors in a run that merges this many values."""
    return min(TENSOR_BYTES_MIN + TENSOR_BYTES_PER_VALUE * values, TENSOR_BYTES_MAX)


def encode_state(state: ProgramState) -> bytes:
    metadata = {"format": "program-state-1", "position": msgspec.json.encode(state.position).decode()}
    return save(dict(state.tensors), metadata)


def decode_state(data: bytes) -> ProgramState:
    """Raises ValueError, because ``data`` may come from a peer."""
    tensors, metadata = read_safetensors(data)
    if metadata.get("format") != "program-state-1":
        raise ValueError("an unknown format")
    try:
        return ProgramState(msgspec.json.decode(metadata.get("position", ""), type=ProgramPosition), tensors)
    except msgspec.DecodeError as error:
        raise ValueError(str(error)) from error


def read_state(run_folder: Path) -> ProgramState | None:
    """Return None if no program has stored its state. Raises GossamerError if the file is unusable."""
    path = run_folder / FILE
    try:
        return decode_state(path.read_bytes())
    except FileNotFoundError:
        return None
    except (OSError, ValueError) as error:
        raise GossamerError(
            f"cannot read {path}: {error}",
            why="it holds the schedulers' positions and the tensors that are not merged",
            fix="delete it, and start the program while another member is running, which has a copy",
        ) from error


def checkpoint_identity(run: bytes) -> dict[str, str]:
    return {"format": "custom-1", "run": run.hex()}


def checkpoint_parts(run: bytes, weights: Tensor, step: int, tokens: int) -> Snapshot:
    """The program owns the data and the optimizer, so a checkpoint holds only the weights and the counters."""
    metadata = checkpoint_identity(run) | {"step": str(step), "tokens": str(tokens)}
    return safetensors_parts({"weights": weights}, metadata)


def unmerged_tensors(run_folder: Path) -> dict[str, Tensor]:
    """Return the stored tensors for an export, which holds only floating-point numbers and 64-bit integers."""
    tensors = state.tensors if (state := read_state(run_folder)) else {}
    return {name: each if each.is_floating_point() else each.long() for name, each in tensors.items()}
