"""One flat fp32 vector that a node and its trainer both map.

It is a file, which is deleted as soon as both have mapped it, so that no crash leaves it behind. The file is in
shared memory if that has room, and otherwise on disk. Windows deletes it when the last mapping ends.
"""

import contextlib
import mmap
import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import structlog
import torch
from torch import Tensor

from gossamer.common.errors import DiskFull
from gossamer.common.formatting import format_bytes
from gossamer.common.system.files import SELF_DELETING, open_descriptor
from gossamer.common.system.memory import SHARED_MEMORY

SHARED_MEMORY_SHARE = 0.25
"""The buffer takes at most this share of the free shared memory, because DataLoader workers need it too."""
PREFIX = "gossamer-weights-"

log = structlog.get_logger()


def map_buffer(path: Path, count: int) -> Tensor:
    with os.fdopen(open_descriptor(path, os.O_RDWR | SELF_DELETING), "r+b") as file:
        return torch.frombuffer(mmap.mmap(file.fileno(), 4 * count), dtype=torch.float32)


@contextlib.contextmanager
def buffer_file(count: int, fallback: Path) -> Iterator[Path]:
    """Create the file for ``count`` zeros, in the folder ``fallback`` if necessary. Raises DiskFull."""
    size = 4 * count
    for stale in fallback.glob(f"{PREFIX}*"):
        with contextlib.suppress(OSError):
            stale.unlink()
    has_shared_memory = SHARED_MEMORY is not None and SHARED_MEMORY.is_dir()
    path = SHARED_MEMORY and _create(SHARED_MEMORY, size, SHARED_MEMORY_SHARE)
    if path is None and has_shared_memory:
        log.info("too little shared memory: passing weights through a file", size=format_bytes(size))
    if (path := path or _create(fallback, size, 1.0)) is None:
        raise DiskFull(
            f"there is no room for {format_bytes(size)} in shared memory or in {fallback}",
            why="the node and the trainer pass the weights through one buffer of this size",
            fix=["free some disk space", "or, in Docker, raise --shm-size"],
        )
    try:
        yield path
    finally:
        with contextlib.suppress(OSError):
            path.unlink()


def _create(folder: Path, size: int, share: float) -> Path | None:
    try:
        if size > share * shutil.disk_usage(folder).free:
            return None
        descriptor, name = tempfile.mkstemp(prefix=PREFIX, dir=folder)
    except OSError:
        return None
    try:
        # Reserve the space now. Writing to a mapping that lacks space would kill the process.
        if hasattr(os, "posix_fallocate"):
            os.posix_fallocate(descriptor, 0, size)
        else:
            os.ftruncate(descriptor, size)
    except OSError:
        os.unlink(name)
        return None
    finally:
        os.close(descriptor)
    return Path(name)
