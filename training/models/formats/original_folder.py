"""Remembers the user's folder to which a node's copy of a base model is linked, so that exports can name it."""

import contextlib
import os
from pathlib import Path

from gossamer.common.system.files import is_same_file
from gossamer.training.models.definition.pretrained_config import CONFIG

NOTE = "linked-from"


def note_original(copy: Path, original: Path) -> None:
    """Raises OSError."""
    if original.resolve() != copy.resolve():
        (copy / NOTE).write_bytes(os.fsencode(original.resolve()))


def original_folder(weights: Path) -> Path:
    """Return the folder with the original of the file ``weights`` if it is still there, or else that of the copy."""
    candidates = [weights.resolve().parent]
    with contextlib.suppress(OSError):
        candidates.insert(0, Path(os.fsdecode(weights.with_name(NOTE).read_bytes())))
    for folder in candidates:
        with contextlib.suppress(OSError):
            if is_same_file(folder / weights.name, weights) and (folder / CONFIG).is_file():
                return folder
    return weights.parent.resolve()
