"""Detects the steps of a user's optimizer."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from gossamer.common.errors import GossamerError
from gossamer.loop.errors import log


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


class StepWatcher:
    """Calls ``on_step`` once after each step that ``optimizer`` takes in this process."""

    def __init__(self, optimizer: Optimizer, on_step: Callable[[], None]) -> None:
        self._on_step = on_step
        self._pid = os.getpid()
        self._depth = 0
        """A subclass that calls ``super().step()`` runs the hooks twice."""
        self._is_unwinding = False
        disable: Any = torch.compiler.disable
        self._handles = [
            optimizer.register_step_pre_hook(disable(self._before)),
            optimizer.register_step_post_hook(disable(self._after)),
        ]

    def close(self) -> None:
        for handle in self._handles:
            handle.remove()

    def _before(self, *_: object) -> None:
        # Start over after every step, because one that raised an exception has left the depth too high.
        self._depth = 1 if self._is_unwinding else self._depth + 1
        self._is_unwinding = False

    def _after(self, optimizer: Optimizer, *_: object) -> None:
        self._depth -= 1
        self._is_unwinding = True
        if self._depth == 0 and os.getpid() == self._pid and not _was_skipped(optimizer):
            self._on_step()


def _was_skipped(optimizer: Optimizer) -> bool:
    """A GradScaler calls a fused optimizer even if the gradient has overflowed, and the optimizer does nothing."""
    found_inf = getattr(optimizer, "found_inf", None)
    return found_inf is not None and bool(found_inf)
