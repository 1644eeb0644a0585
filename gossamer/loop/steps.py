"""Detects the steps of a user's optimizers, including those that it creates later."""

import inspect
import os
import traceback
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from functools import cache, partial
from typing import Any
from weakref import WeakKeyDictionary, WeakValueDictionary

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from gossamer.common.errors import GossamerError

DORMANT_STEPS = 16
"""An optimizer is dormant while another takes this many steps, which is more than a GAN's critic takes per turn."""

_uncompiled: Any = torch.compiler.disable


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


def parameters_of(optimizers: Iterable[Optimizer]) -> list[Tensor]:
    return [each for optimizer in optimizers for group in optimizer.param_groups for each in group["params"]]


def check_optimizers(optimizers: Iterable[Optimizer], model: nn.Module) -> None:
    """Raise GossamerError if they do not train ``model``."""
    if set(map(id, model.parameters())).isdisjoint(map(id, parameters_of(optimizers))):
        raise GossamerError(
            "the optimizer trains none of the model's parameters",
            why="it belongs to another model or to copies of the parameters, so it would ignore every merge",
            fix="create the optimizer from model.parameters(), after the model is complete",
        )


def with_inner(optimizer: Optimizer) -> list[Optimizer]:
    """Return ``optimizer`` and any single one that it wraps. A program may bypass the outer ``step``, as with SAM."""
    inner = {id(each): each for each in vars(optimizer).values() if isinstance(each, Optimizer)}
    return [optimizer, *inner.values()] if len(inner) == 1 else [optimizer]


class StepCounter:
    """Counts a step of the loop for each step of the last optimizer that is not dormant.

    The optimizers that are found later have negative indices, so they count only while the given ones are dormant.
    """

    def __init__(self, optimizers: int) -> None:
        self._last = optimizers - 1
        self._uncounted: Counter[int] = Counter()

    def count(self, index: int) -> int:
        """Return how many steps of the loop are complete, now that this optimizer has stepped."""
        is_awakened = index > self._last  # An earlier optimizer has already counted this step.
        self._uncounted[index] += 1
        if index < self._last and self._uncounted[index] < DORMANT_STEPS:
            return 0
        self._last = max(self._uncounted)
        steps, self._uncounted = self._uncounted[self._last], Counter()
        return 0 if is_awakened else steps


class StepWatcher:
    """Calls ``before`` and ``after`` around each step that one of the ``optimizers`` takes in this process.

    ``after`` receives the number of the loop's steps that this has completed. Any other optimizer of their
    parameters or of the ``tensors`` is followed too, and is passed to ``found`` before its first step. So is
    one that has gained a parameter group.
    """

    def __init__(
        self,
        optimizers: Sequence[Optimizer],
        after: Callable[[int], None],
        before: Callable[[], None] = lambda: None,
        *,
        tensors: Iterable[Tensor] = (),
        found: Callable[[Optimizer], None] = lambda _: None,
    ) -> None:
        self._on_before, self._on_after, self._on_found = before, after, found
        self._counter = StepCounter(len(optimizers))
        self._pid = os.getpid()
        self._depth = 0
        """A subclass that calls ``super().step()`` runs the hooks twice."""
        self._is_unwinding = False
        self._tensors = {id(each): each for each in (*tensors, *parameters_of(optimizers))}
        self._indices = {self._trained_by(each): index for index, each in enumerate(optimizers)}
        """A new optimizer of the same parameters takes the place of the old one."""
        self._handles: WeakKeyDictionary[Optimizer, list[RemovableHandle]] = WeakKeyDictionary()
        self._groups: WeakKeyDictionary[Optimizer, int] = WeakKeyDictionary()
        for index, optimizer in enumerate(optimizers):
            self._follow(optimizer, index)
        _open_watchers()[id(self)] = self

    def close(self) -> None:
        _open_watchers().pop(id(self), None)
        for handles in self._handles.values():
            for handle in handles:
                handle.remove()

    def notice(self, optimizer: Optimizer) -> None:
        """Call this before the step of any optimizer. The hooks that it adds already run in that step."""
        if os.getpid() != self._pid or self._groups.get(optimizer) == len(optimizer.param_groups):
            return
        if (trained := self._trained_by(optimizer)) and not _is_inner_step():
            self._on_found(optimizer)
            self._depth = 0  # The last step of the old optimizer may have been interrupted.
            self._follow(optimizer, self._indices.setdefault(trained, -len(self._indices)))

    def _trained_by(self, optimizer: Optimizer) -> frozenset[int]:
        return frozenset(self._tensors.keys() & map(id, parameters_of([optimizer])))

    def _follow(self, optimizer: Optimizer, index: int) -> None:
        for each in with_inner(optimizer):
            if hasattr(each, "_optimizer_step_post_hooks"):
                self._groups[each] = len(each.param_groups)
                self._handles[each] = self._handles.get(each) or [
                    each.register_step_pre_hook(_uncompiled(self._before)),
                    each.register_step_post_hook(partial(_uncompiled(self._after), index)),
                ]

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


@cache
def _open_watchers() -> WeakValueDictionary[int, StepWatcher]:
    """The global hook is never removed, because that would break a step in another thread."""
    watchers: WeakValueDictionary[int, StepWatcher] = WeakValueDictionary()

    def notice(optimizer: Optimizer, *_: object) -> None:
        for reference in watchers.valuerefs():
            if watcher := reference():
                watcher.notice(optimizer)

    register_optimizer_step_pre_hook(_uncompiled(notice))
    return watchers


def _is_inner_step() -> bool:
    """Return whether the step of another optimizer has called the current one."""
    runs_hooks = Optimizer.profile_hook_step(_is_inner_step).__code__
    return sum(frame.f_code is runs_hooks for frame, _ in traceback.walk_stack(inspect.currentframe())) > 1


def _was_skipped(optimizer: Optimizer) -> bool:
    """A GradScaler calls a fused optimizer even if the gradient has overflowed, and the optimizer does nothing."""
    found_inf = getattr(optimizer, "found_inf", None)
    return found_inf is not None and bool(found_inf)
