"""Replaces the built-in trainer if it dies while the node runs, and at the end of a pause."""

from collections.abc import Awaitable, Callable
from typing import Protocol

import structlog
import trio

from gossamer.common.background import open_service_nursery
from gossamer.common.errors import GossamerError
from gossamer.node.mode import Mode
from gossamer.node.node import Node
from gossamer.node.rules.plans import last_undoable
from gossamer.node.status import pause_text
from gossamer.node.trainer.handle import TrainerHandle
from gossamer.node.trainer.launcher import Launcher
from gossamer.training.inner.checks.card_watch import WrongGradients, WrongPath
from gossamer.training.inner.dropped_steps import NonFiniteGradients

RESTARTS_MAX, HEALTHY_S = 3, 600.0
"""The node stops after this many restarts in a row, unless the trainer has run for ``HEALTHY_S`` in between."""
AWAITS_UNDO = (
    "the gradients are not finite, so this node does not train. If the change of plan caused that, a steward can"
    " return: gossamer train change --undo"
)

log = structlog.get_logger()


class Supervised(Protocol):
    """A mode that uses the built-in trainer."""

    trainer_problem: str

    @property
    def node(self) -> Node[Mode]: ...

    @property
    def trainer(self) -> TrainerHandle: ...


Attach = Callable[[], Awaitable[None]]
Load = Callable[[], Awaitable[Attach]]
"""Starts a trainer, and returns the call that puts it to use. A pause may cancel the start, but not that call."""


async def keep_trainer_running(mode: Supervised, launcher: Launcher, load: Load) -> None:
    """Restart the trainer whenever it dies. Raises its error if that does not help."""
    # A node that starts paused has yet to restore its state.
    while mode.trainer.is_released and not mode.node.pause.is_active:
        await mode.node.changed.wait()
    restarts, started_s = 0, trio.current_time()
    failure = await launcher.wait_ended()
    while True:
        if mode.trainer.is_released:
            await _resume_after_pause(mode, launcher, load)
            failure = await launcher.wait_ended()
            continue
        restarts = 1 if trio.current_time() - started_s > HEALTHY_S else restarts + 1
        if isinstance(failure, WrongGradients):
            # They hold the doubtful steps and their momentum. Without them, a trainer begins at the last merge.
            with trio.CancelScope(shield=True):
                await mode.node.checkpoints.clear()
            if not isinstance(failure, WrongPath):
                raise failure
        if isinstance(failure, NonFiniteGradients):
            if not (last_undoable(spec := mode.trainer.spec) or spec.is_undoing):
                raise failure
            if not spec.is_undoing:  # Under an undo, the trainer has only got the ruined weights too early.
                mode.trainer_problem = f"{AWAITS_UNDO}. Otherwise: {failure.fix}"
                log.warning("problem", text=mode.trainer_problem, why=failure.why)
                await _wait_for_another_plan(mode)
                restarts, mode.trainer_problem = 1, ""
            if mode.trainer.is_released:
                continue
        if restarts > RESTARTS_MAX:
            raise failure
        start = "the last merge" if isinstance(failure, WrongPath) else "its checkpoint"
        mode.trainer_problem = f"{failure.what}; restarting the trainer from {start}"
        log.warning("problem", text=mode.trainer_problem, why=failure.why, fix=failure.fix)
        started_s = trio.current_time()
        try:
            attach = await load()
            await attach()
        except GossamerError as error:
            failure = error
        else:
            mode.trainer_problem = ""
            log.info("the trainer was restarted", step=mode.node.step, brief=True)
            failure = await launcher.wait_ended()


async def _wait_for_another_plan(mode: Supervised) -> None:
    """A node that has exited could neither undo the change nor follow that."""
    ruinous, mode.node.awaits_undo = mode.trainer.spec, True
    while mode.trainer.spec is ruinous:
        await mode.node.changed.wait()
    mode.node.awaits_undo = False


async def _resume_after_pause(mode: Supervised, launcher: Launcher, load: Load) -> None:
    """Return once the pause is over and a new trainer is attached."""
    pause = mode.node.pause
    while mode.trainer.is_released:
        launcher.close()
        pause.has_freed_device = True
        if status := pause.status():
            log.info("paused", step=mode.node.step, note=pause_text(status), next="gossamer resume")
        await pause.wait_over()
        pause.has_freed_device = False
        log.info("resuming")
        try:
            if attach := await _load_unless_paused(mode, load):
                await attach()
        except GossamerError as error:
            pause.failed_to_resume(error)
            log.warning("problem", text=pause.problem, fix=error.fix)
    log.info("resumed", step=mode.node.step)
    mode.node.changed.notify()


async def _load_unless_paused(mode: Supervised, load: Load) -> Attach | None:
    async def give_up() -> None:
        await mode.node.pause.wait_wanted()
        loading.cancel()

    with trio.CancelScope() as loading:
        async with open_service_nursery() as nursery:
            nursery.start_soon(give_up)
            return await load()
    return None
