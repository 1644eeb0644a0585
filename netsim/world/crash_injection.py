"""Crash points: run an action, such as a power cut, during the n-th disk operation of a process."""

from collections.abc import Callable
from typing import Literal

from gossamer.netsim.world.disk import SimDisk

Moment = Literal["before", "after"]


def at_operation(disk: SimDisk, number: int, moment: Moment, action: Callable[[], None]) -> None:
    """Replace the disk's hooks to call ``action()`` once, at the first operation numbered ``number`` or higher."""

    def reached(at: int, verb: str, path: str) -> None:
        if at >= number:
            disk.on_operation = disk.on_effect = None
            action()

    if moment == "before":
        disk.on_operation = reached
    else:
        disk.on_effect = reached
