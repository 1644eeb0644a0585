"""Run an action before the n-th task step of a process. A sweep over n visits every point of cancellation."""

import math
from collections.abc import Callable

import trio

from gossamer.netsim.world.world import SimMachine, task_name


class StepCounter(trio.abc.Instrument):
    """Counts the task steps (checkpoint to checkpoint) of one machine, and runs an action before a chosen step.

    Add it with ``trio.lowlevel.add_instrument`` before the machine is switched on. If ``action`` raises, trio
    logs the error and removes the instrument, and ``acted`` stays false.
    """

    def __init__(self, machine: SimMachine, *, at: float = math.inf, action: Callable[[], None]) -> None:
        """``action()`` is called once, before step number ``at``, counting from 0."""
        self.steps = 0
        self.acted = False
        self.tasks: set[trio.lowlevel.Task] = set()
        """The tasks of the current process."""
        self._root = task_name(machine.number)
        self._at = at
        self._action = action

    def task_spawned(self, task: trio.lowlevel.Task) -> None:
        nursery = task.parent_nursery
        if task.name == self._root or (nursery is not None and nursery.parent_task in self.tasks):
            self.tasks.add(task)

    def task_exited(self, task: trio.lowlevel.Task) -> None:
        self.tasks.discard(task)

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        if task not in self.tasks:
            return
        self.steps += 1
        if self.steps == self._at + 1:
            self._action()
            self.acted = True
