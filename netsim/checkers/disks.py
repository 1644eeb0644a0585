"""What a machine has on its disk when its process stops, and whether the next one goes on from there.

Owns the checker ``checkpoints`` (S5).
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

import trio
from blake3 import blake3

from gossamer.netsim.checkers.base import Machine, Report, Watcher, World, is_calm
from gossamer.node.checkpoints import FOLDER, NAME, Checkpoint
from gossamer.node.node import STOP_TIMEOUT_S
from gossamer.node.weights.checkpointer import SHARE_MAX
from gossamer.node.weights.gossip_node import GossipNode

REMEMBERED = 4
"""Checkpoints of each machine that are remembered: more than are kept."""
BEHIND_S = 60.0
"""What a node has learned is in a checkpoint within this time, and later only as far as checkpoints take long."""


@dataclass(frozen=True, slots=True)
class Generation:
    """One checkpoint: the step it was taken at and the hash of its bytes."""

    step: int
    digest: str


@dataclass(slots=True)
class _Life:
    """How far one process has made durable what it learns."""

    kept_step: int = 0
    """Of the checkpoint that it began with, or of its newest one."""
    refused: bool = False
    """Whether the disk would not take the last one."""
    begun_s: list[float] = field(default_factory=list)
    """When each of those was that are under way."""
    took_s_max: float = 0.0
    """The longest that one has taken: the longer, the rarer they are."""
    behind_since_s: float | None = None
    """Since when it has had steps that are in no checkpoint."""
    asked: tuple[float, int] | None = None
    """When it was asked to stop, and its step then."""


class CheckpointsHold(Watcher):
    """S5: what was reported durable can be loaded after any stop, and the next life goes on from it or a later one.

    Where a fault of the disk damaged it, the one before does. Who stops in time has a checkpoint of the step at which
    it was asked to, or of a later one; who is killed loses the steps of a short time, unless the disk was full.
    """

    name = "checkpoints"
    every_s = 5.0

    def __init__(self, world: World, report: Report) -> None:
        super().__init__(world, report)
        self._durable: dict[int, list[Generation]] = {}
        """By machine, the newest last."""
        self._lives: dict[int, _Life] = {}
        """By machine, the one that runs now."""

    def attach(self, machine: Machine, node: GossipNode) -> None:
        """See what is reported durable, what is loaded, and when the node is asked to stop."""
        durable = self._durable.setdefault(machine.number, [])
        life = self._lives[machine.number] = _Life()

        def save(step: int, *_: object) -> Callable[[str], None]:
            def saved(digest: str) -> None:
                durable.append(Generation(step, digest))
                del durable[:-REMEMBERED]
                life.kept_step, life.refused, life.behind_since_s = step, False, None

            return saved

        def failed(error: BaseException) -> None:
            life.refused = isinstance(error, OSError)

        def take() -> Callable[[None], None]:
            began_s = trio.current_time()
            life.begun_s.append(began_s)

            def taken(_: None) -> None:
                life.begun_s.remove(began_s)
                life.took_s_max = max(life.took_s_max, trio.current_time() - began_s)

            return taken

        def stop(_: None) -> None:
            if life.asked is None:  # Being asked again gives it no more time.
                life.asked, life.refused = (trio.current_time(), node.trainer.step), False

        def loaded(checkpoint: Checkpoint | None) -> None:
            found = self._check_disk(machine)
            at = checkpoint.step if checkpoint is not None else None
            if at != (found.step if found is not None else None):
                self.fail(f"went on from {at}, a checkpoint of {found} is on the disk", machine.number)
            life.kept_step = at or 0

        self.watch(node.checkpoints, "save", save, raised=failed)
        self.after(node.checkpoints, "load", loaded)
        self.watch(node.checkpointer, "take", take)
        self.after(node, "stop", stop)

    def look(self, now_s: float) -> None:
        """Whether a kill would cost any node more than it may."""
        for machine, node in self.running():
            life = self._lives[machine.number]
            # One that was begun in times of trouble may take long after them.
            excused = life.refused or not is_calm(self.world, now_s, now_s - min([now_s, *life.begun_s]))
            if node.trainer.step <= life.kept_step or excused:
                life.behind_since_s = None
            elif life.behind_since_s is None:
                life.behind_since_s = now_s
            elif now_s - life.behind_since_s > BEHIND_S + life.took_s_max / SHARE_MAX:
                self.fail(
                    f"is at step {node.trainer.step}, and its newest checkpoint is still of step {life.kept_step}",
                    machine.number,
                )

    def ended(self, machine: Machine, node: GossipNode, how: str) -> None:
        """The disk, right after the process."""
        self._check_disk(machine)
        life = self._lives.pop(machine.number)
        if how == "left" and life.asked is not None and not life.refused:
            asked_s, step = life.asked
            # Who was too slow to write one in that time has given up.
            if life.kept_step < step and trio.current_time() < asked_s + STOP_TIMEOUT_S:
                self.fail(
                    f"has stopped at step {step} and left a checkpoint of step {life.kept_step}",
                    machine.number,
                )

    def finished(self, now_s: float) -> None:
        """The disks of all."""
        for machine in self.honest():
            self._check_disk(machine)

    def _check_disk(self, machine: Machine) -> Generation | None:
        """The newest generation that can be loaded, after checking that it is new enough."""
        found = self._loadable(machine)
        newest = found[0] if found else None
        for promised in reversed(self._durable.get(machine.number, [])):
            if promised in found or (newest is not None and newest.step > promised.step):
                break
            if not self._damaged(machine, promised):
                self.fail(
                    f"the checkpoint of step {promised.step} is lost, the newest on the disk is {newest}",
                    machine.number,
                )
                break
        return newest

    def _loadable(self, machine: Machine) -> list[Generation]:
        """All generations on the disk whose bytes are whole, newest first."""
        found = []
        for path, data in sorted(machine.disk.files_in(FOLDER).items(), reverse=True):
            name = NAME.fullmatch(path.rpartition("/")[2])
            if name is not None and blake3(data).hexdigest() == name[3]:
                found.append(Generation(int(name[2]), name[3]))
        return found

    def _damaged(self, machine: Machine, generation: Generation) -> bool:
        return any(path.startswith(FOLDER) and generation.digest in path for path in machine.disk.damaged)
