"""Remembers the dtype in which a node held the frozen base model, because its adapters have adapted to the rounding."""

from contextlib import suppress
from pathlib import Path

import msgspec

from gossamer.node.downloads.files import FOLDER
from gossamer.training.models.definition.pretrained_config import PretrainedError
from gossamer.training.models.formats.checkpoint import Checkpoint
from gossamer.training.models.formats.four_bit import StoredFourBit
from gossamer.training.models.loading.pretrained_weights import checkpoint_files
from gossamer.training.models.streaming.loading import BaseDtype

FILE = "precision.json"


def remember_precision(run_folder: Path, device_type: str, dtype: BaseDtype) -> None:
    with suppress(OSError):  # A node must start on a full disk, which it reports by itself.
        (run_folder / FILE).write_bytes(msgspec.json.encode({device_type: dtype}))


def trained_precision(run_folder: Path, device_type: str) -> BaseDtype | None:
    """Return None if it is unknown, or if training used another type of device, whose formats may be slow here."""
    return _precisions(run_folder).get(device_type)


def has_rounded_base(run_folder: Path) -> bool:
    """Return whether the node trained on 4 bits, although the base model's files have more."""
    if "nf4" not in _precisions(run_folder).values():
        return False
    with suppress(PretrainedError):  # Whatever needs the weights reports that they are damaged.
        tensors = Checkpoint(checkpoint_files(run_folder / FOLDER)).tensors
        return not any(isinstance(tensor, StoredFourBit) for tensor in tensors.values())
    return False


def _precisions(run_folder: Path) -> dict[str, BaseDtype]:
    try:
        return msgspec.json.decode((run_folder / FILE).read_bytes(), type=dict[str, BaseDtype])
    except OSError, ValueError, msgspec.DecodeError:
        return {}
