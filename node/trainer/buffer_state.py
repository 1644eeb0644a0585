"""Decides what the shared buffer must hold so that a trainer applies every change exactly once. It does no I/O."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal

import torch
from torch import Tensor

from gossamer.training.outer.rebasing import RebaseBlock, rebase
from gossamer.training.pooled_tensors import pooled_empty


@dataclass(frozen=True, slots=True)
class Change:
    """Blocks to rebase between the same two steps."""

    blocks: Iterable[RebaseBlock]
    discards: bool
    """True if no block has an origin, so that local progress is dropped."""
    is_whole: bool
    """True if the blocks cover the model."""
    merge: bytes | None = None
    """Changes that name the same merge have the same blocks."""


class BufferState:
    """``holds`` says where the live weights are.

    * ``nothing``: the trainer has them.
    * ``difference``: they are the trainer's weights plus ``values``.
    * ``weights``: they are ``values``.
    * ``lost``: nobody has them, until a change of the whole model replaces them.
    """

    def __init__(self, count: int) -> None:
        self._count = count
        self.values = torch.empty(0)
        self.holds: Literal["nothing", "difference", "weights", "lost"] = "lost"
        self._prepared: bytes | None = None
        """The merge whose difference the otherwise free buffer holds."""

    def move_to(self, values: Tensor) -> None:
        """Continue in the memory that is shared with a new trainer."""
        self.values = values.copy_(self.values) if self.holds == "weights" else values
        self._prepared = None

    def lose(self) -> None:
        """Give up the memory too, because a suspended trainer may still use it when it wakes up."""
        self.holds, self.values, self._prepared = "lost", torch.empty(0), None

    def free(self) -> None:
        """Record that the trainer has the live weights, and that ``values`` may be overwritten."""
        self.holds, self._prepared = "nothing", None

    def take_over(self) -> None:
        """Make the weights that the trainer has just copied into ``values`` the live weights."""
        self.holds = "weights"

    def wants_weights(self, change: Change, *, is_paused: bool) -> bool:
        """Return whether ``change`` should be applied to a copy of the trainer's weights instead of being added.

        A difference cannot discard part of the progress, and would leave a paused trainer with rounding errors.
        """
        wants = not change.is_whole if change.discards else is_paused
        return wants and self.holds in ("nothing", "difference")

    def prepare(self, change: Change) -> None:
        """Compute the difference that a whole ``change`` makes ahead of ``stage``, unless the buffer is in use."""
        if self.holds == "nothing":
            self._prepared = None
            self._rebase(change, from_zero=True)
            self._prepared = change.merge

    def stage(self, change: Change) -> None:
        """Combine ``change`` with what the trainer has yet to apply."""
        prepared, self._prepared = self._prepared, None
        if change.is_whole and (change.discards or self.holds == "lost"):
            self.values = self.values if len(self.values) else pooled_empty(self._count)
            self._rebase(change, discards=True)
            self.holds = "weights"
        elif self.holds == "nothing":
            if not change.is_whole:
                self.values.zero_()
            if prepared is None or prepared != change.merge:
                self._rebase(change, from_zero=True)
            self.holds = "difference"
        elif self.holds != "lost":
            self._rebase(change)

    def _rebase(self, change: Change, *, discards: bool = False, from_zero: bool = False) -> None:
        for start, global_weights, base in change.blocks:
            part = self.values[start : start + len(global_weights)]
            rebase(part, global_weights, None if discards else base, from_zero=from_zero)
