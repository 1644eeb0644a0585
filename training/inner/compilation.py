"""Compiles a model's layers and its loss for training, and compares them with the eager ones.

Layers of one class share their compiled code, so the time to compile does not grow with the depth. With FlashAttention
or FlexAttention a layer is one graph. Other kernels need the documents' lengths, and stay outside. Evaluation and chat
stay eager. All graphs are compiled before the comparison. A later input that suits none of them is processed eagerly.
"""

from collections.abc import Callable
from functools import cache
from typing import Any

import torch
from torch import Tensor

from gossamer.training.devices import agreement
from gossamer.training.devices.compiler import OPTIONS, prepare_triton
from gossamer.training.inner.checks.pass_check import Trial
from gossamer.training.inner.loss import summed_loss
from gossamer.training.inner.model_changes import ModelChanges


class Compilation:
    def __init__(self, changes: ModelChanges) -> None:
        self.is_on = False
        self.has_failed = False
        """True if the compiler raised an error or gave wrong results."""
        self._may_compile = False
        self._summed_loss = self._switched(summed_loss)
        self._changes = changes

    def summed_loss(self, logits: Tensor, targets: Tensor) -> Tensor:
        """One graph serves any number of targets, which depends on the documents."""
        if not self.is_on or targets.dim() == logits.dim():
            return summed_loss(logits, targets)
        rows = [logits.flatten(0, -2), targets.flatten()]
        for each in rows:
            torch._dynamo.maybe_mark_dynamic(each, 0)
        loss: Tensor = self._summed_loss(*rows)
        return loss

    def start(self, trial: Trial, *, only_if_faster: bool) -> str | None:
        """Turn compilation on, or return why not."""
        prepare_triton()
        torch.compiler.reset()  # The graphs of an earlier model would be used unchecked.
        self._changes.compiler = cache(self._switched)
        self._changes.apply()
        reason = self._compile(trial) or trial.disagreement(self._switch)
        self.has_failed = reason is not None
        if not reason and only_if_faster:
            reason = trial.slowness(self._switch)
        self.is_on = reason is None
        return reason

    def _switched(self, function: Callable[..., Any]) -> Callable[..., Any]:
        compiled = cache(lambda: torch.compile(function, options=OPTIONS))

        def call(*args: Any, **kwargs: Any) -> Any:
            if not (self.is_on and torch.is_grad_enabled()):
                return function(*args, **kwargs)
            with torch.compiler.set_stance("default" if self._may_compile else "eager_on_recompile"):
                return compiled()(*args, **kwargs)

        return call

    def _compile(self, trial: Trial) -> str | None:
        self.is_on = self._may_compile = True
        try:
            trial.trace()
        except Exception as error:  # A missing or faulty compiler can raise anything.
            return agreement.reason_of(error)
        finally:
            self.is_on = self._may_compile = False
        return None

    def _switch(self, is_on: bool) -> None:
        self.is_on = is_on
