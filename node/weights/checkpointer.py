"""Periodic checkpoints of a running trainer. A failure is reported in ``problem`` and does not stop the node."""

import errno
import math
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Protocol

import structlog
import trio

from gossamer.common.buffers import release_unused
from gossamer.common.size_policy import LARGE_STATE_BYTES
from gossamer.node.estimates.write_budget import CHECKPOINT_S_ENOUGH, CHECKPOINT_S_MIN, WriteBudget
from gossamer.node.estimates.write_sizes import checkpoint_writes
from gossamer.node.home.folder import runtime_fix_for
from gossamer.node.state.account import Account
from gossamer.node.state.checkpoints import Checkpoint, Checkpoints
from gossamer.node.trainer.handle import TrainerHandle
from gossamer.training.inner.learner import Snapshot, WeightsUnavailable
from gossamer.training.inner.trainer import CheckpointError
from gossamer.training.outer.state import state_bytes

SHARE_MAX = 0.02
"""The share of time that checkpoints may take. Larger models are therefore checkpointed less often."""
DISK_BYTES_PER_S_MIN = 50e6
"""The speed of a slow hard disk."""
BYTES_PER_VALUE = 16
"""The assumed size of a checkpoint until one has been written: the weights, their copy and AdamW's state."""

log = structlog.get_logger()


class Accounts(Protocol):
    @property
    def head(self) -> bytes:
        """The hash of the last adopted merge."""

    def account(self) -> Account:
        """Return the account of a checkpoint that is taken now. It is called on the training worker."""

    async def keep_base(self, account: Account) -> None:
        """Keep the merge that the account is based on, for as long as a start would need it."""


class Checkpointer:
    """``on_saved`` receives the merge that a checkpoint is based on, once the checkpoint is durable.
    ``free_space()`` deletes something unneeded from a full disk and returns whether it found anything.
    """

    def __init__(
        self,
        checkpoints: Checkpoints,
        *,
        trainer: TrainerHandle,
        budget: WriteBudget,
        accounts: Accounts,
        on_saved: Callable[[bytes], Awaitable[None]],
        free_space: Callable[[], Awaitable[bool]],
    ) -> None:
        self._checkpoints = checkpoints
        self._trainer = trainer
        self._budget = budget
        self._accounts = accounts
        self._on_saved = on_saved
        self._free_space = free_space
        self._taking = trio.Lock()
        """Overlapping checkpoints could be numbered out of order, or delete each other's temporary file."""
        self._begun_s = -math.inf
        self._interval_s = CHECKPOINT_S_MIN
        self.resumed: Checkpoint | None = None
        """The checkpoint that training resumed from, without its state, which is larger than the model."""
        self._error: OSError | None = None

    @property
    def failure(self) -> str:
        """Why the last attempt failed; empty if it succeeded."""
        return f"checkpoint failed: {self._error.strerror}" if self._error else ""

    @property
    def problem(self) -> str:
        return f"{self.failure}; {runtime_fix_for(self._error)}" if self._error else ""

    async def resume(self) -> bool:
        """Load the newest usable checkpoint into the trainer, and return whether there was one.

        Raises CheckpointError if there are checkpoints but none is usable.
        """
        refusal: CheckpointError | None = None
        checkpoint = await self._checkpoints.load()
        while checkpoint is not None:
            try:
                await self._trainer.restore(checkpoint.state)
                self.resumed = replace(checkpoint, state=b"")
                return True
            except CheckpointError as error:
                log.warning("checkpoint unusable, trying the previous one", reason=error.what)
                refusal = error
            checkpoint = await self._checkpoints.load(below=checkpoint.serial)
        if refusal is not None:
            raise refusal
        return False

    async def run(self) -> None:
        while True:
            await trio.sleep(self._interval_s)
            is_due = self.problem or (
                self._trainer.step != self._checkpoints.step and self._is_within_budget()
            )
            if is_due and not self._waits_for_merge():
                await self.take()

    @property
    def _is_large(self) -> bool:
        return state_bytes(self._trainer.size.values) >= LARGE_STATE_BYTES

    @property
    def _budget_interval_s(self) -> float:
        """A large model's checkpoint is due early, which leaves it time to wait for a merge."""
        if self.problem or not self._checkpoints.size:
            return 0.0
        model = self._trainer.size
        size = checkpoint_writes(model.scale.up(self._checkpoints.size), 4 * model.values)
        return self._budget.checkpoint_interval_s(size, CHECKPOINT_S_ENOUGH / (2 if self._is_large else 1))

    @property
    def writing_s_max(self) -> float:
        """How long a slow disk needs for a new checkpoint, and for one that is already being written."""
        size = max(self._checkpoints.size, BYTES_PER_VALUE * self._trainer.size.values)
        return (2 if self._taking.locked() else 1) * size / DISK_BYTES_PER_S_MIN

    def _is_within_budget(self) -> bool:
        return trio.current_time() >= self._begun_s + self._budget_interval_s

    def _waits_for_merge(self) -> bool:
        """Return whether to defer to the checkpoint that follows the next merge of a large model.

        A checkpoint during a merge would need the memory of both. It is deferred only once, in case no merge comes,
        and not beyond ``CHECKPOINT_S_ENOUGH`` if it is due before that.
        """
        due_s = max(self._interval_s, self._budget_interval_s)
        latest_s = 2 * due_s if due_s > CHECKPOINT_S_ENOUGH else min(2 * due_s, CHECKPOINT_S_ENOUGH)
        return self._is_large and trio.current_time() < self._begun_s + latest_s

    async def take_unless_recent(self) -> None:
        is_due = trio.current_time() >= self._begun_s + self._interval_s and self._is_within_budget()
        if is_due and not self._taking.locked():
            await self.take()

    async def take(self) -> None:
        async with self._taking:
            self._begun_s = trio.current_time()
            release_unused()
            try:
                based_on = await self._write_freeing_space()
            except WeightsUnavailable as error:
                log.debug("no checkpoint", reason=error.what)
                return
            except OSError as error:
                self._fail(error)
            else:
                self._error = None
                await self._on_saved(based_on)
            self._interval_s = max(CHECKPOINT_S_MIN, (trio.current_time() - self._begun_s) / SHARE_MAX)

    def _fail(self, error: OSError) -> None:
        """Keep a copy of ``error``, whose traceback would keep the checkpoint in memory."""
        before, self._error = self.problem, OSError(error.errno, error.strerror, error.filename)
        if self.problem != before:
            log.warning("problem", text=self.problem)

    async def _write_freeing_space(self) -> bytes:
        while True:
            try:
                return await self._write()
            except OSError as error:
                if error.errno not in (errno.ENOSPC, errno.EDQUOT) or not await self._free_space():
                    raise

    async def _write(self) -> bytes:
        """Write a checkpoint and return the merge that it is based on.

        A paused node keeps the checkpoint of its last step. After a restart, it adopts the last merge again.
        """
        if self._trainer.is_released:
            return self._accounts.head
        account, step, state = await self._trainer.between_steps(self._capture)
        # The wait for the running step does not count toward the cost of the checkpoint.
        self._begun_s = trio.current_time()
        await self._accounts.keep_base(account)
        await self._checkpoints.save(step, state, account, partial(self._trainer.in_background, cost_s=0.0))
        return account.base

    def _capture(self) -> tuple[Account, int, Snapshot]:
        # A contribution that is being encoded must be either in the account or from later weights.
        with self._trainer.exclusively():
            return self._accounts.account(), *self._trainer.checkpoint()
