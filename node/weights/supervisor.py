"""Replaces the built-in trainer if it dies while the node runs."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from functools import partial
from typing import Protocol

import structlog
import trio

from gossamer.common.buffers import Data
from gossamer.common.errors import GossamerError
from gossamer.node.checkpoints import Checkpoints
from gossamer.node.trainer.link import Link
from gossamer.node.trainer.protocol import Restore, Skip
from gossamer.node.weights.mode import WeightsMode
from gossamer.training.inner.trainer import CheckpointError

RESTARTS_MAX, HEALTHY_S = 3, 600.0
"""The node stops after this many restarts in a row, unless the trainer has run for ``HEALTHY_S`` in between."""

log = structlog.get_logger()


class Launcher(Protocol):
    """Runs one trainer at a time. Its methods raise GossamerError."""

    async def wait_ended(self) -> GossamerError: ...

    async def relaunch(self) -> Link:
        """Start a trainer that has the model and the data."""

    async def move(self, command: Restore | Skip, payload: Sequence[Data] = ()) -> None:
        """Set the new trainer's state before it is attached."""

    async def begin_afresh(self) -> None:
        """Make the run's initial weights the live weights of the attached trainer."""


async def supervise(mode: WeightsMode, launcher: Launcher) -> None:
    """Restart the trainer whenever it dies. Raises its error if that does not help."""
    restarts, started_s = 0, trio.current_time()
    failure = await launcher.wait_ended()
    while True:
        restarts = 1 if trio.current_time() - started_s > HEALTHY_S else restarts + 1
        if restarts > RESTARTS_MAX:
            raise failure
        mode.trainer_problem = f"{failure.what}; restarting the trainer from its checkpoint"
        log.warning("problem", text=mode.trainer_problem, why=failure.why, fix=failure.fix)
        started_s = trio.current_time()
        try:
            await _restart(mode, launcher)
        except GossamerError as error:
            failure = error
        else:
            mode.trainer_problem = ""
            log.info("the trainer was restarted", step=mode.trainer.step)
            failure = await launcher.wait_ended()


async def _restart(mode: WeightsMode, launcher: Launcher) -> None:
    """Restore the optimizer from the checkpoint, and the weights from the last merge if that is newer."""
    trainer, host, link = mode.trainer, mode.merge_host, await launcher.relaunch()
    based_on = await _restore_checkpoint(Checkpoints(mode.node.runtime.disk), launcher)
    # The node's counters are in heartbeats and merge weights, so they never go back.
    await launcher.move(Skip(trainer.step, trainer.tokens))
    await trainer.between_steps(partial(trainer.attach, link))
    keep_checkpoint = partial(trainer.between_steps, trainer.keep_trainers_weights)
    await host.replace_lost_weights(based_on, launcher.begin_afresh if based_on is None else keep_checkpoint)
    await trainer.between_steps(mode.exchanges.cancel_mixes)


async def _restore_checkpoint(checkpoints: Checkpoints, launcher: Launcher) -> bytes | None:
    """Load the newest usable checkpoint, and return the merge that it is based on."""
    checkpoint = await checkpoints.load()
    while checkpoint is not None:
        with contextlib.suppress(CheckpointError):
            await launcher.move(Restore(), [checkpoint.state])
            return checkpoint.based_on or b""
        checkpoint = await checkpoints.load(below=checkpoint.serial)
    return None
