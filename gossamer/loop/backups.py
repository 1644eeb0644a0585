"""Saves a program's weights when the run will not have them, so that the user can get them back."""

from collections.abc import Mapping
from pathlib import Path

from safetensors import SafetensorError
from safetensors.torch import save_file
from torch import Tensor

from gossamer.common.errors import GossamerError
from gossamer.training.publish.unfinished import replacing_file

BACKUPS_MAX = 4


def save_backup(tensors: Mapping[str, Tensor], run_folder: Path) -> Path:
    """Write a new file, delete the oldest if there are too many, and return its path. Raises GossamerError."""
    folder = run_folder / "backups"
    try:
        folder.mkdir(exist_ok=True)
        earlier = {int(file.stem): file for file in folder.glob("*.safetensors") if file.stem.isdecimal()}
        path = folder / f"{max(earlier, default=0) + 1}.safetensors"
        with replacing_file(path) as partial:
            save_file(dict(tensors), partial)
        for number in sorted(earlier)[: 1 - BACKUPS_MAX]:
            earlier[number].unlink()
    except (OSError, SafetensorError) as error:
        raise GossamerError(f"cannot write a backup to {folder}: {error}") from error
    return path
