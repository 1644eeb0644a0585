"""Decides what the shared buffer must hold so that a trainer applies every change exactly once. It does no I/O."""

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
    """True if some block has no origin, so that its local progress is dropped."""
    is_whole: bool
    """True if the blocks cover the model, and either all or none of them have an origin."""
    merge: bytes | None = None
    """Changes that name the same merge have the same blocks."""
    span: slice | None = None
    """The range that the blocks fill, by default the model."""
    replaces_lost: bool = True
    """False if lost weights must stay lost, because the next trainer brings those of a checkpoint."""


class BufferState:
    """``holds`` says where the live weights are.

    * ``nothing``: the trainer has them.
    * ``difference``: they are the trainer's weights plus ``values``, within ``span``.
    * ``weights``: they are ``values``.
    * ``lost``: nobody has them, until a change of the whole model replaces them.
    """

    def __init__(self, count: int) -> None:
        self._count = count
        self.values = torch.empty(0)
        self.holds: Literal["nothing", "difference", "weights", "lost"] = "lost"
        self.span = slice(0, count)
        self._prepared: bytes | None = None
        """The merge whose difference the otherwise free buffer holds."""

    def move_to(self, values: Tensor) -> None:
        """Continue in the memory that is shared with a new trainer."""
        self.values = values.copy_(self.values) if self.holds == "weights" else values
        self._prepared = None

    def lose(self) -> None:
        """Give up the memory too, because a suspended trainer may still use it when it wakes up."""
        self.holds = "lost"
        self.values = torch.empty(0)
        self._prepared = None

    def free(self) -> None:
        """Record that the trainer has the live weights, and that ``values`` may be overwritten."""
        self.holds = "nothing"
        self._prepared = None

    def take_over(self) -> None:
        """Make the weights that the trainer has just copied into ``values`` the live weights."""
        self.holds = "weights"

    def wants_weights(self, change: Change, *, is_paused: bool) -> bool:
        """Return whether the trainer should copy its weights into ``values`` before ``change`` is staged.

        The difference that discards a part of the progress depends on them. A paused trainer gets a whole change
        as new weights, because a difference would leave it with rounding errors.
        """
        wants = (is_paused and not change.discards) if change.is_whole else change.discards
        return wants and self.holds in ("nothing", "difference")

    def prepare(self, change: Change) -> None:
        """Compute the difference that ``change`` makes ahead of ``stage``, unless the buffer is in use."""
        if self.holds == "nothing":
            self._prepared = None
            self._rebase(change, from_zero=True)
            self._prepared = change.merge

    def stage(self, change: Change) -> None:
        """Combine ``change`` with what the trainer has yet to apply."""
        prepared = self._prepared
        self._prepared = None
        if self.holds == "lost" and not change.replaces_lost:
            return
        span = change.span or slice(0, self._count)
        if change.is_whole and (change.discards or self.holds == "lost"):
            self.values = self.values if len(self.values) else pooled_empty(self._count)
            self._rebase(change, discards=True)
            self.holds = "weights"
        elif self.holds == "nothing":
            self.span = span
            if prepared is None or prepared != change.merge:
                self._rebase(change, from_zero=True)
            self.holds = "difference"
        elif self.holds == "difference":
            self._widen(span)
            self._rebase(change)
        elif self.holds == "weights":
            self._rebase(change)

    def _widen(self, span: slice) -> None:
        """Extend the difference with zeros until it includes ``span``."""
        self.values[span.start : self.span.start].zero_()
        self.values[self.span.stop : span.stop].zero_()
        self.span = slice(min(span.start, self.span.start), max(span.stop, self.span.stop))

    def _rebase(self, change: Change, *, discards: bool = False, from_zero: bool = False) -> None:
        for start, global_weights, base in change.blocks:
            part = self.values[start : start + len(global_weights)]
            if from_zero and base is None:
                base = part.clone()  # These are the trainer's weights; see ``wants_weights``.
            rebase(part, global_weights, None if discards else base, from_zero=from_zero)
