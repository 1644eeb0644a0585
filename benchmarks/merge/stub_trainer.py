"""The trainer process of ``benchmarks.merge.stub_node``.

Each step sleeps for as long as a GPU might take. Once between merges, a step adds different noise on each node, so
that there is something to merge.
"""

import os
import time
from collections.abc import Callable

import torch

from benchmarks.merge.off_host import keep_state_off_host
from benchmarks.merge.stub_events import StubEvent, log_event
from gossamer.node.trainer.main import main
from gossamer.training.inner.learner import SliceReport
from gossamer.training.inner.trainer import Trainer

STEP_S = 2e-9
"""Step time per model parameter."""
STEP_VARIABLE = "STUB_STEP_S"
"""If set, the time of a whole step instead."""
CHANGED_AFTER_STEPS = 10
"""Steps after the start, and after each merge, at which the weights change."""
CHANGE = 1e-3
"""About as much as a model of this size changes between two merges."""
NOISE_LENGTH = 1 << 16
LOGGED_PAUSE_S_MIN = 0.002
"""Shorter pauses are not logged."""

_ready_s: list[float] = []
"""The end time of the last step, if there was one."""
_changes_at = {CHANGED_AFTER_STEPS: slice(None)}
"""The range that changes at each step: the one that was merged before it."""


def run_slice(trainer: Trainer, steps: int) -> SliceReport:
    """Sleep for the duration of ``steps``, and change the weights if that is due."""
    taken = 0
    while taken < steps and not (taken and trainer.should_yield()):
        taken += 1
        paused_s = time.perf_counter() - _ready_s.pop() if _ready_s else 0.0
        time.sleep(float(os.environ.get(STEP_VARIABLE, STEP_S * trainer.layout.total)))
        began_s = time.perf_counter()
        trainer._before_update()
        paused_s += time.perf_counter() - began_s
        trainer.step += 1
        if paused_s > LOGGED_PAUSE_S_MIN:
            log_event(StubEvent("paused", began_s, took_s=paused_s))
        if trainer.step in _changes_at:
            _change(trainer)
        _ready_s.append(time.perf_counter())
    tokens = taken * trainer.task.batch_tokens
    trainer.tokens += tokens
    return SliceReport(taken, tokens, 1.0)


def _change(trainer: Trainer) -> None:
    generator = torch.Generator().manual_seed(trainer.step + 1000 * os.getpid())
    noise = torch.randn(NOISE_LENGTH, generator=generator).mul_(CHANGE)
    for part in trainer._live[_changes_at[trainer.step]].split(NOISE_LENGTH):
        part.add_(noise[: len(part)])


def _logged(apply: Callable[..., None]) -> Callable[..., None]:
    def logged(trainer: Trainer, values: torch.Tensor, *start: int) -> None:
        apply(trainer, values, *start)
        log_event(StubEvent("applied", time.perf_counter()))
        first = start[0] if start else 0
        _changes_at[trainer.step + CHANGED_AFTER_STEPS] = slice(first, first + len(values))

    return logged


if __name__ == "__main__":
    Trainer.run_slice = run_slice
    Trainer.add_change, Trainer.write = _logged(Trainer.add_change), _logged(Trainer.write)
    keep_state_off_host()
    main()
