"""Data parallelism within one member. Each rank is a process with one device and a whole copy of the model.

The ranks divide the sequences of each step, all-reduce the flat gradient, and take the same optimizer step. Only rank 0
reads the shared data positions and receives commands. It announces every step, and first broadcasts whatever a command
has changed, so all ranks apply a change at the same step. Results equal those of one device, apart from rounding.

Rank 0 may suspend a step for longer than a collective would wait, so it also announces when its part is complete.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any, Literal

import msgspec
import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from gossamer.common.buffers import Data
from gossamer.common.errors import GossamerError
from gossamer.training.data.batches.windows import Batch
from gossamer.training.inner.execution import micro_batches
from gossamer.training.inner.lazy_copy import COPY_BLOCK
from gossamer.training.inner.open_step import OpenStep
from gossamer.training.inner.trainer import Trainer

USE_ONE_DEVICE = "train on one device, as with --device cuda:0"


class RankError(GossamerError):
    """A rank has failed, or the ranks cannot communicate."""


Changed = tuple[int, int] | Literal["everything"] | None
"""A range of the weights, or all of them and the optimizer's state."""


class StepOrder(msgspec.Struct, frozen=True, tag=True):
    """Everything that a step depends on, apart from the weights and the optimizer's state."""

    step: int
    idle_steps: int
    stage: tuple[int, int]
    swarm_gain: float
    rate_factor: float
    sequences: list[list[int]] | None
    """The sequences of each batch. None if the step's number determines them."""
    loss_scale: int | None
    """None unless the step is computed in fp16."""
    changed: Changed
    """What rank 0 broadcasts before the step."""


class ReduceOrder(msgspec.Struct, frozen=True, tag=True):
    """Rank 0 is ready to all-reduce the gradient."""


def _rows_per_part(batch: int, accumulate: int, ranks: int) -> int:
    """Split each batch into as few parts as it takes to give every rank the same number of them."""
    return math.ceil(batch / (ranks // math.gcd(ranks, accumulate)))


def useful_ranks(batch: int, accumulate: int, devices: int) -> int:
    """Return the most ranks that all get a part of a step with ``accumulate`` batches of ``batch`` sequences."""
    return max(
        ranks
        for ranks in range(1, devices + 1)
        if accumulate * math.ceil(batch / _rows_per_part(batch, accumulate, ranks)) >= ranks
    )


def share_of(batches: Sequence[Batch], batch: int, rank: int, ranks: int) -> list[Batch]:
    """Return one rank's part of a step's ``batches``, which have ``batch`` sequences each."""
    rows = _rows_per_part(batch, len(batches), ranks)
    parts = [part for each in batches for part in micro_batches(each, rows)]
    return parts[len(parts) * rank // ranks : len(parts) * (rank + 1) // ranks]


class RankTrainer(Trainer):
    """The trainer of any rank of the default process group. Its steps raise RankError."""

    _order: StepOrder

    def stop_using_fp16(self) -> None:
        if self.precision.dtype == "fp16":
            self.precision.turn_off_fp16()

    def _next_batches(self) -> list[Batch]:
        self._broadcast_changes()
        if self._order.sequences is None:
            return super()._next_batches()
        return [self.task.batch_of(np.array(numbers, np.int64)) for numbers in self._order.sequences]

    def _broadcast_changes(self) -> None:
        if isinstance(self._order.changed, tuple):
            _communicate(dist.broadcast, self._live[slice(*self._order.changed)], 0)
        elif self._order.changed == "everything":
            for vector in self._vectors().values():
                # The optimizer's state may be on the host, where NCCL cannot reach it.
                for part in torch.split(vector, COPY_BLOCK):
                    _communicate(dist.broadcast, on_device := part.to(self.device), 0)
                    part.copy_(on_device)
            self._resume_optimizer()

    @property
    def _cards(self) -> int:
        return int(dist.get_world_size())

    def _own_share(self, batches: Sequence[Batch]) -> Sequence[Batch]:
        """A rank that runs out of memory repeats only this part, because it has not communicated yet."""
        return share_of(batches, self.spec.train.batch, dist.get_rank(), dist.get_world_size())

    def _replayed(self) -> Sequence[Batch]:
        return super()._replayed()[dist.get_rank() :: dist.get_world_size()]

    def _finish_gradient(self, step: OpenStep) -> Tensor:
        loss = super()._finish_gradient(step)
        # With the same sums, all ranks also agree on whether fp16 has overflowed.
        _communicate(dist.all_reduce, self._gradient)
        _communicate(dist.all_reduce, loss)
        return loss


class FollowingTrainer(RankTrainer):
    """The trainer of the ranks other than 0."""

    _may_reduce = False

    def follow(self, order: StepOrder | ReduceOrder) -> None:
        """Compute this rank's part of a new step, or complete the current one."""
        self._may_reduce = isinstance(order, ReduceOrder)
        if isinstance(order, StepOrder):
            self._order = order
            self._open_step = None
            self.step = order.step
            self.idle_steps = order.idle_steps
            self.stage = order.stage
            self.swarm_gain = order.swarm_gain
            self.rate_factor = order.rate_factor
            if order.loss_scale is None:
                self.stop_using_fp16()
            else:
                self.precision.loss_scale = order.loss_scale
        self.run_slice(1)

    def _write_replay(self) -> bool:
        return True  # Rank 0 writes for all.

    def _accumulate_gradient(self, step: OpenStep) -> bool:
        return super()._accumulate_gradient(step) and self._may_reduce

    def _finish_gradient(self, step: OpenStep) -> Tensor:
        self._may_reduce = False
        return super()._finish_gradient(step)


class LeadingTrainer(RankTrainer):
    """The trainer of rank 0. ``announce`` must pass its argument to ``follow`` on every other rank.

    ``stage``, ``swarm_gain`` and ``rate_factor`` must not change during a slice, and weights change only through the
    methods below.
    """

    announce: Callable[[StepOrder | ReduceOrder], None]
    _changed: Changed = "everything"

    def _next_batches(self) -> list[Batch]:
        reader = self.reader
        batch, batches = self._steps
        self._order = StepOrder(
            step=self.step,
            idle_steps=self.idle_steps,
            stage=self.stage,
            swarm_gain=self.swarm_gain,
            rate_factor=self.rate_factor,
            sequences=[reader.take(batch).tolist() for _ in range(batches)] if reader else None,
            loss_scale=self.precision.loss_scale if self.precision.dtype == "fp16" else None,
            changed=self._changed,
        )
        self._changed = None
        self.announce(self._order)
        return super()._next_batches()

    def _finish_gradient(self, step: OpenStep) -> Tensor:
        self.announce(ReduceOrder())
        return super()._finish_gradient(step)

    def add_change(self, change: Tensor, start: int = 0) -> None:
        self._note_change(start, start + len(change))
        super().add_change(change, start)

    def write(self, values: Tensor) -> None:
        self._note_change(0, len(values))
        super().write(values)

    def _note_change(self, start: int, stop: int) -> None:
        if self._changed is None:
            self._changed = start, stop
        elif isinstance(self._changed, tuple):
            self._changed = min(start, self._changed[0]), max(stop, self._changed[1])

    def load(self, data: Data) -> None:
        self._changed = "everything"
        super().load(data)


def _communicate(collective: Callable[..., Any], *arguments: object) -> None:
    try:
        collective(*arguments)
    except RuntimeError as error:
        raise cannot_communicate(error) from error


def cannot_communicate(error: Exception) -> RankError:
    return RankError(
        "the trainer's ranks cannot communicate",
        why=" ".join(str(error).split())[:400],
        fix=["in Docker, raise --shm-size", f"or {USE_ONE_DEVICE}"],
    )
