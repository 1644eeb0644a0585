"""The ``checkpoints`` checker (S5): durable checkpoints survive every stop, and restarts resume from them."""

from collections.abc import Callable
from dataclasses import dataclass, field

import trio
from blake3 import blake3

from gossamer.netsim.checkers.base import BaseChecker, MachineView, ReportFailure, WorldView, is_fault_free
from gossamer.node.estimates.write_sizes import checkpoint_writes
from gossamer.node.node import STOP_TIMEOUT_S
from gossamer.node.state.checkpoints import FOLDER, NAME, Checkpoint
from gossamer.node.weights.checkpointer import SHARE_MAX
from gossamer.node.weights.mode import WeightsNode

HISTORY_MAX = 4
"""The number of checkpoints tracked per machine, which is more than a node retains."""
LAG_S_MAX = 60.0
"""Training progress must be checkpointed within this time, plus an allowance for slow checkpoints."""


@dataclass(frozen=True, slots=True)
class Generation:
    step: int
    digest: str


@dataclass(slots=True)
class _Incarnation:
    saved_step: int = 0
    """The step of the newest checkpoint that the process loaded or saved."""
    refused: bool = False
    """Whether the last save failed, because of a disk error or a dead trainer."""
    begun_s: list[float] = field(default_factory=list)
    took_s_max: float = 0.0
    """The longest checkpoint so far. Nodes checkpoint less often if it takes long."""
    behind_since_s: float | None = None
    """Since when the process has had steps that no checkpoint covers."""
    stop_request: tuple[float, int] | None = None
    """The time and the step at which the process was asked to stop."""


def _lag_s_max(node: WeightsNode) -> float:
    """A real model's checkpoint waits for the write budget, and then up to as long again for a merge."""
    model = node.mode.trainer.size
    if not model.scale.enlarges:
        return LAG_S_MAX
    written = checkpoint_writes(model.scale.up(node.checkpoints.size), 4 * model.values)
    return LAG_S_MAX + 2 * node.write_budget.checkpoint_interval_s(written)


class CheckpointDurability(BaseChecker):
    """S5: a checkpoint reported as durable survives any stop, and the node resumes from it or a later one.

    If a disk fault damaged it, the previous checkpoint is used. A clean stop that does not time out saves the
    step at which it was requested, or a later one. A killed node loses only a short period of training,
    unless its disk was full.
    """

    name = "checkpoints"
    every_s = 5.0

    def __init__(self, world: WorldView, report: ReportFailure) -> None:
        super().__init__(world, report)
        self._durable: dict[int, list[Generation]] = {}
        """Each machine's durable checkpoints, newest last."""
        self._incarnations: dict[int, _Incarnation] = {}

    def attach(self, machine: MachineView, node: WeightsNode) -> None:
        durable = self._durable.setdefault(machine.number, [])
        incarnation = self._incarnations[machine.number] = _Incarnation()

        def save(step: int, *_: object, **__: object) -> Callable[[str], None]:
            def saved(digest: str) -> None:
                durable.append(Generation(step, digest))
                del durable[:-HISTORY_MAX]
                incarnation.saved_step, incarnation.refused, incarnation.behind_since_s = step, False, None

            return saved

        def failed(error: BaseException) -> None:
            incarnation.refused = isinstance(error, OSError)

        def take() -> Callable[[None], None]:
            began_s = trio.current_time()
            incarnation.begun_s.append(began_s)

            def taken(_: None) -> None:
                incarnation.begun_s.remove(began_s)
                incarnation.took_s_max = max(incarnation.took_s_max, trio.current_time() - began_s)

            return taken

        def stop(_: None) -> None:
            if incarnation.stop_request is None:  # A repeated request does not extend the deadline.
                incarnation.stop_request = trio.current_time(), node.mode.trainer.step
                incarnation.refused = False

        def loaded(checkpoint: Checkpoint | None, **_: object) -> None:
            newest = self._check_disk(machine)
            at = checkpoint.step if checkpoint is not None else None
            if at != (newest.step if newest is not None else None):
                self.fail(f"resumed from step {at}, but the disk holds {newest}", machine.number)
            incarnation.saved_step = at or 0

        def capture() -> None:
            incarnation.refused |= bool(node.mode.trainer_problem) or not node.mode.trainer.has_weights

        self.hook(node.mode.trainer.checkpoint).before(capture)
        self.hook(node.checkpoints.save).before(save, raised=failed)
        self.hook(node.checkpoints.load).after(loaded)
        self.hook(node.mode.checkpointer.take).before(take)
        self.hook(node.stop).after(stop)

    def check(self, now_s: float) -> None:
        """Check that no node would lose too much progress if it were killed now."""
        for machine, node in self.running():
            incarnation = self._incarnations[machine.number]
            # A checkpoint that started during a fault may finish long after the fault.
            excused = incarnation.refused or not is_fault_free(
                self.world, now_s, now_s - min([now_s, *incarnation.begun_s])
            )
            if node.mode.trainer.step <= incarnation.saved_step or excused:
                incarnation.behind_since_s = None
            elif incarnation.behind_since_s is None:
                incarnation.behind_since_s = now_s
            elif now_s - incarnation.behind_since_s > _lag_s_max(node) + incarnation.took_s_max / SHARE_MAX:
                self.fail(
                    f"is at step {node.mode.trainer.step}, but last saved step {incarnation.saved_step}",
                    machine.number,
                )

    def ended(self, machine: MachineView, node: WeightsNode, how: str) -> None:
        self._check_disk(machine)
        incarnation = self._incarnations.pop(machine.number)
        if how == "left" and incarnation.stop_request is not None and not incarnation.refused:
            asked_s, step = incarnation.stop_request
            # A node that runs out of time is allowed to give up on the checkpoint.
            if incarnation.saved_step < step and trio.current_time() < asked_s + STOP_TIMEOUT_S:
                self.fail(
                    f"stopped at step {step} with a checkpoint of step {incarnation.saved_step}",
                    machine.number,
                )

    def finished(self, now_s: float) -> None:
        for machine in self.honest():
            self._check_disk(machine)

    def _check_disk(self, machine: MachineView) -> Generation | None:
        """Check that no durable checkpoint was lost, and return the newest loadable one."""
        loadable = self._loadable(machine)
        newest = loadable[0] if loadable else None
        for promised in reversed(self._durable.get(machine.number, [])):
            if promised in loadable or (newest is not None and newest.step > promised.step):
                break
            if not self._damaged(machine, promised):
                self.fail(
                    f"the checkpoint of step {promised.step} is lost, the newest on the disk is {newest}",
                    machine.number,
                )
                break
        return newest

    def _loadable(self, machine: MachineView) -> list[Generation]:
        """Return the intact checkpoints on the disk, newest first."""
        loadable = []
        for path, data in sorted(machine.disk.files_in(FOLDER).items(), reverse=True):
            name = NAME.fullmatch(path.rpartition("/")[2])
            if name is not None and blake3(data).hexdigest() == name[3]:
                loadable.append(Generation(int(name[2]), name[3]))
        return loadable

    def _damaged(self, machine: MachineView, generation: Generation) -> bool:
        return any(path.startswith(FOLDER) and generation.digest in path for path in machine.disk.damaged)
