"""Compiles a model's layers and its loss for training, and compares them with the eager ones.

Layers of one class share their compiled code, so the time to compile does not grow with the depth. With FlashAttention
a layer is one graph. Other kernels need the documents' lengths, and stay outside. Evaluation and chat stay eager.
All graphs are compiled before the comparison. A later input that suits none of them is processed eagerly.
"""

import time
from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor

from gossamer.training.devices import agreement
from gossamer.training.devices.compiler import prepare_triton
from gossamer.training.inner.loss import summed_loss
from gossamer.training.inner.model_changes import ModelChanges
from gossamer.training.models.formats.frozen_linear import rounds_inputs

SPEED_UP_MIN = 1.02
TIMED_PAIRS_MIN, TIMED_S_MIN = 2, 2.0
DEPTH_SLACK = 3.0
"""Rounding errors add up over a whole model, so it gets this multiple of one layer's tolerance."""
ROUNDED_INPUTS_SLACK = 10.0
"""Two sound computations that round their inputs differently can give gradients that differ by a quarter."""
OPTIONS: dict[str, Any] = {
    "compile_threads": 1,  # A pool of workers would hold gigabytes of memory.
    # These save the host's time in every call. The self-test checks the results instead of the sizes.
    "static_launch_user_defined_triton_kernels": True,
    "size_asserts": False,
    "alignment_asserts": False,
}


class Compilation:
    def __init__(self, changes: ModelChanges, clock: Callable[[], float] = time.perf_counter) -> None:
        self.is_on = False
        self.has_failed = False
        """True if the compiler raised an error or gave wrong results."""
        self._may_compile = False
        self._summed_loss = self._switched(summed_loss)
        self._changes = changes
        self._clock = clock

    def summed_loss(self, logits: Tensor, targets: Tensor) -> Tensor:
        """One graph serves any number of targets, which depends on the documents."""
        if not self.is_on or targets.dim() == logits.dim():
            return summed_loss(logits, targets)
        rows = [logits.flatten(0, -2), targets.flatten()]
        for each in rows:
            torch._dynamo.maybe_mark_dynamic(each, 0)
        loss: Tensor = self._summed_loss(*rows)
        return loss

    def start(self, trial: agreement.Computation, dtype: torch.dtype, *, only_if_faster: bool) -> str | None:
        """Turn compilation on, or return why not.

        ``trial`` trains on a micro-batch of every size, and waits for the device.
        """
        prepare_triton()
        torch.compiler.reset()  # The graphs of an earlier model would be used unchecked.
        self._changes.compiler = cache(self._switched)
        self._changes.apply()
        compiled, eager = (partial(self._run, trial, is_on) for is_on in (True, False))
        dtype, slack = (
            (torch.bfloat16, ROUNDED_INPUTS_SLACK)
            if rounds_inputs(self._changes.model)
            else (dtype, DEPTH_SLACK)
        )
        reason = self._compile(compiled) or agreement.disagreement(compiled, eager, dtype, slack=slack)
        self.has_failed = reason is not None
        if not reason and only_if_faster and (speed_up := self._speed_up(compiled, eager)) < SPEED_UP_MIN:
            reason = f"it has {speed_up:.2f} times the eager model's speed"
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

    def _compile(self, trial: agreement.Computation) -> str | None:
        self._may_compile = True
        try:
            trial()
        except Exception as error:  # A missing or faulty compiler can raise anything.
            return agreement.reason_of(error)
        finally:
            self._may_compile = False
        return None

    def _run(self, trial: agreement.Computation, is_on: bool) -> Sequence[Tensor]:
        self.is_on = is_on
        try:
            return trial()
        finally:
            self.is_on = False

    def _speed_up(self, compiled: agreement.Computation, eager: agreement.Computation) -> float:
        """Compare the best times of alternating trials, which other programs have disturbed least."""
        pairs: list[tuple[float, float]] = []
        while len(pairs) < TIMED_PAIRS_MIN or sum(map(sum, pairs)) < TIMED_S_MIN:
            pairs.append((self._seconds(compiled), self._seconds(eager)))
        return min(each for _, each in pairs) / min(each for each, _ in pairs)

    def _seconds(self, trial: agreement.Computation) -> float:
        began_s = self._clock()
        trial()
        return self._clock() - began_s
