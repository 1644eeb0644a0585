"""When the checkpoints of a running trainer are taken."""

from __future__ import annotations

import errno
import math
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial

import structlog
import trio

from gossamer.common.buffers import let_go
from gossamer.node.checkpoints import Checkpoint, Checkpoints
from gossamer.node.home.folder import remedy_for
from gossamer.node.weights.live import LiveWeights
from gossamer.node.weights.recovery import LARGE_BYTES
from gossamer.training.inner.trainer import CheckpointError
from gossamer.training.outer.state import state_bytes

EVERY_S_MIN = 10.0
SHARE_MAX = 0.02
"""Checkpoints take at most this share of the time, so they come as often as the model's size allows."""

log = structlog.get_logger()


class Checkpointer:
    """Takes a running trainer's checkpoints. Failing is a problem to show, not a reason to die.

    ``based_on``: asked in the ``train`` lane, which merge the weights stand on; an older one where that changes just
    now. ``taken`` is told of it once a checkpoint of these weights is durable.
    ``make_room`` deletes something that nobody needs from a full disk; whether there was anything.
    """

    def __init__(
        self,
        checkpoints: Checkpoints,
        *,
        live: LiveWeights,
        based_on: Callable[[], bytes],
        taken: Callable[[bytes], Awaitable[None]],
        make_room: Callable[[], Awaitable[bool]],
    ) -> None:
        self._checkpoints = checkpoints
        self._live = live
        self._trainer = live.trainer
        self._based_on = based_on
        self._taken = taken
        self._make_room = make_room
        self._taking = trio.Lock()
        """Two at once could leave the older state as the newer generation, and looking for generations removes what a
        write under way has not renamed yet."""
        self._begun_s = -math.inf
        """When the last one was."""
        self._pause_s = EVERY_S_MIN
        """From then to the next."""
        self.resumed: Checkpoint | None = None
        """What the trainer went on from, but for its bytes: they are as many as the model has, and more."""
        self.problem = ""
        """Why the last attempt failed, for people; empty when it did not."""

    async def resume(self) -> bool:
        """Have the trainer go on from the newest checkpoint that it can use; whether there is one.

        Raises CheckpointError where none is of use."""
        refusal: CheckpointError | None = None
        checkpoint = await self._checkpoints.load()
        while checkpoint is not None:
            try:
                await self._live.between_steps(partial(self._trainer.load, checkpoint.state))
                self.resumed = replace(checkpoint, state=b"")
                return True
            except CheckpointError as error:
                log.warning("checkpoint of no use, trying the one before", reason=error.what)
                refusal = error
            checkpoint = await self._checkpoints.load(below=checkpoint.serial)
        if refusal is not None:
            raise refusal
        return False

    async def run(self) -> None:
        """Take one whenever there is something new, at intervals that its cost allows, until cancelled."""
        while True:
            await trio.sleep(self._pause_s)
            is_due = self.problem or self._trainer.step != self._checkpoints.step
            if is_due and not self._waits_for_merge():
                await self.take()

    def _waits_for_merge(self) -> bool:
        """Whether a merge of a large model comes first, after which a checkpoint is taken anyway: both at once need as
        much memory as each of them. One that does not come is waited for only once.
        """
        is_large = state_bytes(self._trainer.layout.total) >= LARGE_BYTES
        return is_large and trio.current_time() < self._begun_s + 2 * self._pause_s

    async def take_unless_recent(self) -> None:
        """Write the trainer's state to disk unless that was done lately, or is being done."""
        if not self._taking.locked() and trio.current_time() >= self._begun_s + self._pause_s:
            await self.take()

    async def take(self) -> None:
        """Write the trainer's state to disk now."""
        async with self._taking:
            self._begun_s = trio.current_time()
            let_go()
            try:
                based_on = await self._write_making_room()
            except OSError as error:
                self.problem = f"checkpoint failed: {error.strerror}; {remedy_for(error)}; training goes on"
                log.warning("problem", text=self.problem)
            else:
                self.problem = ""
                await self._taken(based_on)
            self._pause_s = max(EVERY_S_MIN, (trio.current_time() - self._begun_s) / SHARE_MAX)

    async def _write_making_room(self) -> bytes:
        while True:
            try:
                return await self._write()
            except OSError as error:
                if error.errno not in (errno.ENOSPC, errno.EDQUOT) or not await self._make_room():
                    raise

    async def _write(self) -> bytes:
        """Returns the merge that it stands on."""
        based_on, step, state = await self._live.between_steps(
            lambda: (self._based_on(), self._trainer.step, self._trainer.snapshot())
        )
        # The step that ran until now is no part of what a checkpoint costs.
        self._begun_s = trio.current_time()
        await self._checkpoints.save(step, state, based_on, partial(self._live.beside, cost_s=0.0))
        return based_on
