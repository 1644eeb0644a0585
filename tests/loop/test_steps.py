"""A step is counted once, and only if the optimizer has taken it."""

import signal

import pytest
import torch
from torch import nn

from gossamer.common.errors import GossamerError
from gossamer.loop.connection import _uninterrupted
from gossamer.loop.steps import StepWatcher, check_optimizers, unwrap_optimizer


class Subclass(torch.optim.SGD):
    fails = False

    def step(self):
        super().step()
        if self.fails:
            raise RuntimeError("out of memory")
        self.finished = True


def watched(optimizer):
    steps = []
    return steps, StepWatcher(optimizer, lambda: steps.append(getattr(optimizer, "finished", None)))


def test_a_subclass_is_counted_once_after_all_of_its_step_and_also_after_a_failure():
    model = nn.Linear(2, 1)
    torch.optim.SGD(model.parameters())  # From now on, the parent's step runs hooks too.
    optimizer = Subclass(model.parameters())
    steps, watcher = watched(optimizer)
    optimizer.step()
    optimizer.fails = True
    with pytest.raises(RuntimeError):
        optimizer.step()
    optimizer.fails = False
    optimizer.step()
    watcher.close()
    optimizer.step()
    assert steps == [True, True]


def test_steps_are_counted_after_a_closure_has_raised():
    optimizer = torch.optim.SGD(nn.Linear(2, 1).parameters())
    steps, _ = watched(optimizer)
    with pytest.raises(ZeroDivisionError):
        optimizer.step(lambda: 1 / 0)
    for _ in range(3):
        optimizer.step()
    assert len(steps) >= 2


@pytest.mark.parametrize("fused", [False, True])
def test_a_step_that_the_scaler_skips_is_not_counted(fused):
    model, scaler = nn.Linear(2, 1), torch.amp.GradScaler("cpu")
    optimizer = torch.optim.Adam(model.parameters(), fused=fused)
    steps, _ = watched(optimizer)
    for value in (1.0, float("inf"), 1.0):
        optimizer.zero_grad()
        scaler.scale(model(torch.full((2,), value)).sum()).backward()
        scaler.step(optimizer)
        scaler.update()
    assert len(steps) == 2


def test_a_compiled_step_is_counted():
    model = nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters())
    steps, _ = watched(optimizer)
    step = torch.compile(lambda: optimizer.step(), backend="eager")
    for _ in range(3):
        model(torch.ones(2)).backward()
        step()
    assert len(steps) == 3


def test_an_optimizer_of_another_model_or_kind_is_refused():
    optimizer = torch.optim.SGD(nn.Linear(2, 1).parameters())
    wrapper = type("Wrapper", (), {})()
    with pytest.raises(GossamerError, match="Wrapper is not an optimizer"):
        unwrap_optimizer(wrapper)
    wrapper.optimizer = optimizer
    assert unwrap_optimizer(wrapper) is optimizer
    with pytest.raises(GossamerError, match="none of the model's parameters"):
        check_optimizers([optimizer], nn.Linear(2, 1))


def test_ctrl_c_waits_until_the_weights_are_written():
    written = []

    def write():
        with _uninterrupted():
            signal.raise_signal(signal.SIGINT)
            written.append(True)

    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            write()
    finally:
        signal.signal(signal.SIGINT, previous)
    assert written
