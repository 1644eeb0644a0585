"""The interface through which a mode starts the built-in trainer."""

from collections.abc import Sequence
from typing import Protocol

from torch import Tensor

from gossamer.common.buffers import Data
from gossamer.common.errors import GossamerError
from gossamer.node.trainer.link import Link
from gossamer.node.trainer.protocol import Restore, Skip


class Launcher(Protocol):
    """Runs one trainer at a time. Its methods raise GossamerError."""

    async def wait_ended(self) -> GossamerError: ...

    async def relaunch(self) -> Link:
        """Start a trainer that has the model and the data."""

    async def move(self, command: Restore | Skip, payload: Sequence[Data] = ()) -> None:
        """Set the new trainer's state before it is attached."""

    async def initial_weights(self) -> Tensor:
        """Return the run's initial weights. Call this between ``relaunch`` and ``move``."""

    async def begin_afresh(self) -> None:
        """Make the run's initial weights the live weights of the attached trainer."""

    def close(self) -> None:
        """End the trainer, which may still be starting."""
