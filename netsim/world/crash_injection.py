"""Crash points: run an action before a process's n-th task step or during its n-th disk operation.

Scenario faults are scheduled by time. These are scheduled by position in the program, so a sweep over n
visits every point at which a process can be cancelled or lose power. The caller supplies the action, usually
a ``World`` method.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Literal

import trio

from gossamer.netsim.world.disk import SimDisk
from gossamer.netsim.world.world import SimMachine, task_name

Moment = Literal["before", "after"]


class StepCounter(trio.abc.Instrument):
    """Counts the task steps (checkpoint to checkpoint) of one machine, and runs an action before a chosen step.

    Add it with ``trio.lowlevel.add_instrument`` before the machine is switched on. If ``action`` raises, trio
    logs the error and removes the instrument, and ``acted`` stays false.
    """

    def __init__(self, machine: SimMachine, *, at: float = math.inf, action: Callable[[], None]) -> None:
        """``action()`` is called once, before step number ``at``, counting from 0."""
        self.steps = 0
        self.acted = False
        self.living: set[trio.lowlevel.Task] = set()
        """The tasks of the current process."""
        self._root = task_name(machine.number)
        self._at = at
        self._action = action

    def task_spawned(self, task: trio.lowlevel.Task) -> None:
        nursery = task.parent_nursery
        if task.name == self._root or (nursery is not None and nursery.parent_task in self.living):
            self.living.add(task)

    def task_exited(self, task: trio.lowlevel.Task) -> None:
        self.living.discard(task)

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        if task not in self.living:
            return
        self.steps += 1
        if self.steps == self._at + 1:
            self._action()
            self.acted = True


def at_operation(disk: SimDisk, number: int, moment: Moment, action: Callable[[], None]) -> None:
    """Call ``action()`` once, before or after the first operation numbered ``number`` or higher takes effect.

    This replaces the disk's hooks until then.
    """

    def reached(at: int, verb: str, path: str) -> None:
        if at >= number:
            disk.on_operation = disk.on_effect = None
            action()

    if moment == "before":
        disk.on_operation = reached
    else:
        disk.on_effect = reached
