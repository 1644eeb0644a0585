"""Sizes the blob store for a run's model, and warns at startup if the disk is too small for it."""

import contextlib
import shutil
from pathlib import Path
from typing import TYPE_CHECKING

import structlog

from gossamer.common.formatting import format_bytes
from gossamer.common.system.files import unlimited_path

if TYPE_CHECKING:
    from gossamer.gossip.blobs.store import BlobStore

QUOTA_BYTES_MIN = 20 << 30
"""The automatic quota of a run with a small model."""
NEEDED_QUOTA_PER_VALUE = 28
"""Three states (the last one written, the current one and the next) and the retained updates."""
AUTOMATIC_QUOTA_PER_VALUE = 80
"""Older results are kept for a newcomer only while less than half of the quota is pinned."""
DISK_BYTES_PER_VALUE = 84
"""At the peak: three checkpoints, two states and their updates, two best merges, and spilled buffers."""
DISK_BYTES_PER_STATE = 12
"""For each value of optimizer state beyond AdamW's, in three checkpoints."""

log = structlog.get_logger()


def initial_quota(setting: int) -> int:
    """Return the quota until the model is known, given the setting ``disk_bytes_max``."""
    return setting or QUOTA_BYTES_MIN


def disk_needed(trained: int, extra_state: int) -> int:
    """Return the peak size of the checkpoints and merges."""
    return DISK_BYTES_PER_VALUE * trained + DISK_BYTES_PER_STATE * extra_state


def size_storage(store: BlobStore, folder: Path, *, setting: int, trained: int, extra_state: int = 0) -> None:
    """Prepare for merges of ``trained`` parameters in the run's ``folder``. ``setting`` is ``disk_bytes_max``."""
    if not setting:
        store.raise_quota(AUTOMATIC_QUOTA_PER_VALUE * trained)
    elif setting < (needed := NEEDED_QUOTA_PER_VALUE * trained):
        log.warning(
            "merges may fail, because disk_bytes_max is too low for this model",
            why=f"it is {format_bytes(setting)}, and they need up to {format_bytes(needed)}",
            fix="remove disk_bytes_max from config.toml",
        )
    with contextlib.suppress(OSError):  # The first write reports an unusable folder.
        available = shutil.disk_usage(folder).free + _bytes_in(folder)
        if available < (needed := disk_needed(trained, extra_state)):
            log.warning(
                "the disk may fill up during this run",
                why=f"checkpoints and merges need up to {format_bytes(needed)} in {folder}, which has room for"
                f" {format_bytes(available)}",
                fix="free some disk space, or use a home on another disk: --home PATH",
            )


def _bytes_in(folder: Path) -> int:
    """Return the size of the checkpoints and merges that the run has already written."""
    return sum(
        file.stat().st_size
        for name in ("checkpoints", "shards", "best")
        for file in unlimited_path(folder).glob(f"{name}/*")
    )
