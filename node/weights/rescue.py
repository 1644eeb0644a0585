"""Keeps a stopping node up while its disk refuses the checkpoint of steps that no merge holds."""

import math

import structlog
import trio

from gossamer.common.errors import DiskFull, GossamerError
from gossamer.common.formatting import duration, pluralize
from gossamer.node.mode import Mode
from gossamer.node.node import Node
from gossamer.node.trainer.handle import TrainerHandle
from gossamer.node.weights.checkpointer import Checkpointer
from gossamer.node.weights.merging.progress import UnmergedProgress

RESCUE_S = 600.0
"""Long enough to delete some files, and well within the time that a service manager allows for a stop."""
POLL_S = 1.0

log = structlog.get_logger()


class Rescue:
    def __init__(
        self, node: Node[Mode], trainer: TrainerHandle, checkpointer: Checkpointer, progress: UnmergedProgress
    ) -> None:
        self._node = node
        self._trainer = trainer
        self._checkpointer = checkpointer
        self._progress = progress
        self.failure: GossamerError | None = None
        """Why a stopping node has not saved its last steps, and what its user can still do."""

    @property
    def unsaved_steps(self) -> int:
        """The steps that are in neither a merge nor a checkpoint."""
        trainer = self._trainer
        if not (trainer.has_weights and self._progress.has_unmerged_steps):
            return 0
        unmerged = math.ceil(trainer.step * self._progress.unmerged / max(1, trainer.tokens))
        return max(0, min(unmerged, trainer.step - self._node.checkpoints.step))

    @property
    def is_needed(self) -> bool:
        return bool(self._checkpointer.failure and self.unsaved_steps)

    @property
    def problem(self) -> str:
        return f"{self.failure.what}: {self.failure.why}. {self.failure.fix}" if self.failure else ""

    async def run(self) -> None:
        """Call this after the last checkpoint was attempted. The checkpointer keeps trying by itself."""
        if self.is_needed:
            self._fail(self._warning())
            with trio.move_on_after(RESCUE_S):
                while self.is_needed:  # noqa: ASYNC110 - it depends on several components
                    await trio.sleep(POLL_S)
        self.failure = self._loss() if self.unsaved_steps else None

    def _fail(self, failure: GossamerError) -> None:
        self.failure = failure
        log.warning(failure.what, why=failure.why, fix=failure.fix)
        self._node.changed.notify()

    def _warning(self) -> DiskFull:
        return DiskFull(
            f"the node cannot save its last {pluralize(self.unsaved_steps, 'step')}",
            why=f"{self._checkpointer.failure}, so it stays up for {duration(RESCUE_S)} and tries again",
            fix=[
                "free disk space, and the node saves them and stops",
                "or write the weights to another disk: gossamer export --which live --out PATH",
                "or give them up: gossamer stop --now",
            ],
        )

    def _loss(self) -> GossamerError:
        failure = self._checkpointer.failure
        return (DiskFull if failure else GossamerError)(
            f"the node has stopped without saving its last {pluralize(self.unsaved_steps, 'step')}",
            why=failure or "the running step or the disk took too long",
            fix=f"to repeat them, {'free disk space and ' if failure else ''}resume: gossamer run",
        )
