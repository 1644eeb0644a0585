"""Remembers the dtype in which a node held the frozen base model, because its adapters have adapted to the rounding."""

from contextlib import suppress
from pathlib import Path

import msgspec

from gossamer.node.downloads.files import FOLDER
from gossamer.node.home import run_files
from gossamer.training.models.definition.pretrained_config import PretrainedError
from gossamer.training.models.formats.checkpoint import Checkpoint
from gossamer.training.models.formats.table import FORMATS, BaseDtype
from gossamer.training.models.formats.weight_format import is_stored_as
from gossamer.training.models.loading.pretrained_weights import checkpoint_files

FILE = run_files.PRECISION


def remember_precision(run_folder: Path, device_type: str, dtype: BaseDtype) -> None:
    with suppress(OSError):  # A node must start on a full disk, which it reports by itself.
        (run_folder / FILE).write_bytes(msgspec.json.encode({device_type: dtype}))


def trained_precision(run_folder: Path, device_type: str) -> BaseDtype | None:
    """Return None if it is unknown, or if training used another type of device, whose formats may be slow here."""
    return _precisions(run_folder).get(device_type)


def rounding_of_base(run_folder: Path) -> BaseDtype | None:
    """Return the quantized format that the node trained on, unless the base model's files are in it too."""
    for dtype in FORMATS.keys() & _precisions(run_folder).values():
        with suppress(PretrainedError):  # Whatever needs the weights reports that they are damaged.
            tensors = Checkpoint(checkpoint_files(run_folder / FOLDER)).tensors
            return None if any(is_stored_as(each, FORMATS[dtype]) for each in tensors.values()) else dtype
    return None


def _precisions(run_folder: Path) -> dict[str, BaseDtype]:
    try:
        return msgspec.json.decode((run_folder / FILE).read_bytes(), type=dict[str, BaseDtype])
    except OSError, ValueError, msgspec.DecodeError:
        return {}
