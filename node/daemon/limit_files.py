"""Refuses a start if a file with one of the member's limits cannot be read."""

from pathlib import Path
from typing import Any

from gossamer.common.system import shell
from gossamer.gossip.stored_file import StoredFile
from gossamer.node.daemon.network.budget_keeper import EARLIER, TODAY
from gossamer.node.home.config import ConfigError
from gossamer.node.home.disk import LocalDisk
from gossamer.node.home.folder import Home
from gossamer.node.peers import block_list
from gossamer.node.progress import pause


async def check_limit_files(home: Home, run: bytes) -> None:
    """Raises ConfigError."""
    await _check(home.state_folder, TODAY, "today's traffic", "so that the count starts from zero")
    await _check(home.state_folder, EARLIER, "this month's traffic", "so that the count starts from zero")
    if (folder := home.run_folder(run)).exists():
        await _check(folder, block_list.FILE, "the peers that you have blocked", "and block them again")
        await _check(folder, pause.FILE, "whether you have paused this node", "which ends any pause")


async def _check(folder: Path, file: StoredFile[Any], content: str, effect: str) -> None:
    try:
        await file.read_or(LocalDisk(folder), None)
    except OSError as error:
        raise ConfigError(
            f"cannot read {folder / file.path}: {error.strerror or error}",
            why=f"it records {content}, and the node does not start without its limits",
            fix=[
                "restore it from a backup",
                f"or remove it, {effect}: {shell.remove_file(folder / file.path)}",
            ],
        ) from error
