"""Remembers where the user keeps a run's base model, so that no export overwrites it.

A node may be restarted without ``--base``, and a stopped node has no flags at all.
"""

import os
from contextlib import suppress
from pathlib import Path

import trio
from msgspec import UNSET

from gossamer.gossip.disk import Disk
from gossamer.node.base.base import files_ref, weights_ref
from gossamer.node.home import run_files
from gossamer.training.models.definition.pretrained_config import PretrainedError
from gossamer.training.models.loading.pretrained_weights import checkpoint_files
from gossamer.training.spec.run_spec import RunSpec

FILE = run_files.BASE_PATH


async def remember_base(disk: Disk, spec: RunSpec, path: Path | None) -> None:
    """Store ``path`` if the run has a base model. If it has none, the setting is meant for other runs."""
    if path is not None and (files_ref(spec) or weights_ref(spec) or spec.start is not UNSET):
        with suppress(OSError):  # A node must start on a full disk, which it reports by itself.
            await disk.write_atomic(FILE, os.fsencode(await trio.Path(path).resolve()))


async def base_files(disk: Disk) -> list[Path]:
    """Return the weight files at the remembered path, if they still exist."""
    with suppress(OSError, PretrainedError):
        path = Path(os.fsdecode(await disk.read(FILE)))
        return [path] if await trio.Path(path).is_file() else checkpoint_files(path)
    return []
