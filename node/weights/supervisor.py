"""Replaces the built-in trainer if it dies while the node runs, and at the end of a pause."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Protocol

import structlog
import trio
from torch import Tensor

from gossamer.common.background import open_service_nursery
from gossamer.common.buffers import Data
from gossamer.common.errors import GossamerError
from gossamer.node.checkpoints import Checkpoint, Checkpoints
from gossamer.node.status import pause_text
from gossamer.node.trainer.link import Link
from gossamer.node.trainer.protocol import Restore, Skip
from gossamer.node.weights.mode import WeightsMode
from gossamer.training.inner.dropped_steps import NonFiniteGradients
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

    async def initial_weights(self) -> Tensor:
        """Return the run's initial weights. Call this between ``relaunch`` and ``move``."""

    async def begin_afresh(self) -> None:
        """Make the run's initial weights the live weights of the attached trainer."""

    def close(self) -> None:
        """End the trainer, which may still be starting."""


async def supervise(mode: WeightsMode, launcher: Launcher) -> None:
    """Restart the trainer whenever it dies. Raises its error if that does not help."""
    while (
        mode.trainer.is_released and not mode.node.pause.is_active
    ):  # The node has yet to restore its state.
        await mode.node.changed.wait()
    restarts, started_s = 0, trio.current_time()
    failure = await launcher.wait_ended()
    while True:
        if mode.trainer.is_released:
            await _resume_after_pause(mode, launcher)
            failure = await launcher.wait_ended()
            continue
        restarts = 1 if trio.current_time() - started_s > HEALTHY_S else restarts + 1
        if restarts > RESTARTS_MAX or isinstance(failure, NonFiniteGradients):
            raise failure
        mode.trainer_problem = f"{failure.what}; restarting the trainer from its checkpoint"
        log.warning("problem", text=mode.trainer_problem, why=failure.why, fix=failure.fix)
        started_s = trio.current_time()
        try:
            await _attach(mode, launcher, *await _load(mode, launcher))
        except GossamerError as error:
            failure = error
        else:
            mode.trainer_problem = ""
            log.info("the trainer was restarted", step=mode.trainer.step, brief=True)
            failure = await launcher.wait_ended()


async def _resume_after_pause(mode: WeightsMode, launcher: Launcher) -> None:
    """Return once the pause is over and a new trainer is attached."""
    pause = mode.node.pause
    while mode.trainer.is_released:
        launcher.close()
        pause.has_freed_device = True
        if status := pause.status():
            log.info("paused", step=mode.trainer.step, note=pause_text(status), next="gossamer resume")
        await pause.wait_over()
        pause.has_freed_device = False
        log.info("resuming")
        try:
            if loaded := await _load_unless_paused(mode, launcher):
                await _attach(mode, launcher, *loaded)
        except GossamerError as error:
            pause.failed_to_resume(error)
            log.warning("problem", text=pause.problem, fix=error.fix)
    log.info("resumed", step=mode.trainer.step)
    mode.node.changed.notify()


async def _load_unless_paused(mode: WeightsMode, launcher: Launcher) -> tuple[Link, Checkpoint | None] | None:
    async def give_up() -> None:
        await mode.node.pause.wait_wanted()
        loading.cancel()

    with trio.CancelScope() as loading:
        async with open_service_nursery() as nursery:
            nursery.start_soon(give_up)
            return await _load(mode, launcher)
    return None


async def _load(mode: WeightsMode, launcher: Launcher) -> tuple[Link, Checkpoint | None]:
    """Start a trainer from the checkpoint. Return its link, and that checkpoint without its state."""
    link = await launcher.relaunch()
    mode.share_data()
    if mode.merge_host.held.lacks_initial_weights and mode.merger.head_record is None:
        mode.merge_host.held.set_initial_weights(await launcher.initial_weights())
    resumed = await _restore_checkpoint(Checkpoints(mode.node.runtime.disk), launcher)
    # The node's counters are in heartbeats and merge weights, so they never go back.
    await launcher.move(Skip(mode.trainer.step, mode.trainer.tokens))
    return link, resumed


async def _attach(mode: WeightsMode, launcher: Launcher, link: Link, resumed: Checkpoint | None) -> None:
    """Give the trainer the weights that the node holds, or else those of the last merge if they are newer."""
    trainer, host = mode.trainer, mode.merge_host
    await trainer.between_steps(partial(trainer.attach, link))
    if resumed is None:
        await host.live.replace_lost_weights(None, 0, launcher.begin_afresh)
    else:
        keep_checkpoint = partial(trainer.between_steps, trainer.keep_trainers_weights)
        await host.live.replace_lost_weights(resumed.based_on or b"", resumed.step, keep_checkpoint)
    await trainer.between_steps(mode.exchanges.cancel_mixes)


async def _restore_checkpoint(checkpoints: Checkpoints, launcher: Launcher) -> Checkpoint | None:
    """Load the newest usable checkpoint, and return it without its state, which is larger than the model."""
    checkpoint = await checkpoints.load()
    while checkpoint is not None:
        with contextlib.suppress(CheckpointError):
            await launcher.move(Restore(), [checkpoint.state])
            return replace(checkpoint, state=b"")
        checkpoint = await checkpoints.load(below=checkpoint.serial)
    return None
