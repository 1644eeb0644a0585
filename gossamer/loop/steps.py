"""Detects the steps of a user's optimizer."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from gossamer.common.errors import GossamerError
from gossamer.loop.errors import log

DORMANT_STEPS = 16
"""An optimizer is dormant while another takes this many steps, which is more than a GAN's critic takes per turn."""


def unwrap_optimizer(optimizer: Any) -> Optimizer:
    """Return the torch optimizer inside the wrappers of accelerate and Lightning, which run no hooks themselves."""
    while isinstance(
        inner := vars(optimizer).get("optimizer") or vars(optimizer).get("_optimizer"), Optimizer
    ):
        optimizer = inner
    if not isinstance(optimizer, Optimizer) or not hasattr(optimizer, "_optimizer_step_post_hooks"):
        raise GossamerError(
            f"{type(optimizer).__name__} is not an optimizer that gossamer can follow",
            why="merges are applied in the step hooks of torch.optim.Optimizer",
            fix="pass the torch optimizer that it wraps",
        )
    return optimizer


def check_optimizers(optimizers: Iterable[Optimizer], model: nn.Module) -> None:
    """Raise GossamerError if they do not train ``model``, and warn if they train anything else too."""
    own = set(map(id, model.parameters()))
    trained = [
        each for optimizer in optimizers for group in optimizer.param_groups for each in group["params"]
    ]
    others = sum(id(parameter) not in own for parameter in trained)
    if others == len(trained):
        raise GossamerError(
            "the optimizer trains none of the model's parameters",
            why="it belongs to another model or to copies of the parameters, so it would ignore every merge",
            fix="create the optimizer from model.parameters(), after the model is complete",
        )
    if others:
        log.warning(
            "%d of the optimizer's tensors are not in the model, and are not merged."
            " To merge several modules, pass them in an nn.ModuleDict",
            others,
        )


def with_inner(optimizer: Optimizer) -> list[Optimizer]:
    """Return ``optimizer`` and any single one that it wraps. A program may bypass the outer ``step``, as with SAM."""
    inner = {id(each): each for each in vars(optimizer).values() if isinstance(each, Optimizer)}
    return [optimizer, *inner.values()] if len(inner) == 1 else [optimizer]


class StepCounter:
    """Counts a step of the loop for each step of the last optimizer that is not dormant."""

    def __init__(self, optimizers: int) -> None:
        self._last = optimizers - 1
        self._uncounted = [0] * optimizers

    def count(self, index: int) -> int:
        """Return how many steps of the loop are complete, now that this optimizer has stepped."""
        is_awakened = index > self._last  # An earlier optimizer has already counted this step.
        self._uncounted[index] += 1
        if index < self._last and self._uncounted[index] < DORMANT_STEPS:
            return 0
        self._last = max(each for each, steps in enumerate(self._uncounted) if steps)
        steps, self._uncounted = self._uncounted[self._last], [0] * len(self._uncounted)
        return 0 if is_awakened else steps


class StepWatcher:
    """Calls ``before`` and ``after`` around each step that one of the ``optimizers`` takes in this process.

    ``after`` receives the number of the loop's steps that this has completed.
    """

    def __init__(
        self,
        optimizers: Sequence[Optimizer],
        after: Callable[[int], None],
        before: Callable[[], None] = lambda: None,
    ) -> None:
        self._on_before, self._on_after = before, after
        self._counter = StepCounter(len(optimizers))
        self._pid = os.getpid()
        self._depth = 0
        """A subclass that calls ``super().step()`` runs the hooks twice."""
        self._is_unwinding = False
        disable: Any = torch.compiler.disable
        self._handles = [
            handle
            for index, optimizer in enumerate(optimizers)
            for each in with_inner(optimizer)
            if hasattr(each, "_optimizer_step_post_hooks")
            for handle in (
                each.register_step_pre_hook(disable(self._before)),
                each.register_step_post_hook(partial(disable(self._after), index)),
            )
        ]

    def close(self) -> None:
        for handle in self._handles:
            handle.remove()

    def _before(self, *_: object) -> None:
        # Start over after every step, because one that raised an exception has left the depth too high.
        self._depth = 1 if self._is_unwinding else self._depth + 1
        self._is_unwinding = False
        if self._depth == 1 and os.getpid() == self._pid:
            self._on_before()

    def _after(self, index: int, optimizer: Optimizer, *_: object) -> None:
        self._depth -= 1
        self._is_unwinding = True
        if self._depth == 0 and os.getpid() == self._pid and not _was_skipped(optimizer):
            self._on_after(self._counter.count(index))


def _was_skipped(optimizer: Optimizer) -> bool:
    """A GradScaler calls a fused optimizer even if the gradient has overflowed, and the optimizer does nothing."""
    found_inf = getattr(optimizer, "found_inf", None)
    return found_inf is not None and bool(found_inf)
