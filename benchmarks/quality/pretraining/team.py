"""The members of a replay, and a way to train any number of them with one production trainer."""

from collections.abc import Mapping
from typing import Protocol

from torch import Tensor

from gossamer.training.inner.trainer import Trainer
from gossamer.training.layout import ParameterLayout


class Team(Protocol):
    """Members that start from the same weights, and never read the same sequence. Their values are on the CPU."""

    layout: ParameterLayout
    steps: list[int]
    """How many steps each member's optimizer has taken."""

    def step(self, gains: Mapping[int, float], scheduled_step: int) -> None:
        """Let each member in ``gains`` take a step, at the swarm's gain and its place in the schedule."""

    def read(self, member: int, at: slice) -> Tensor: ...

    def add(self, member: int, change: Tensor, at: slice) -> None: ...

    def restart(self, member: int) -> None:
        """Give the member a new optimizer."""

    def evaluate(self, weights: Tensor) -> float: ...


class Turns:
    """The members take turns in ``trainer``. Each adds its weights and its optimizer's state to the device's memory."""

    def __init__(self, trainer: Trainer, members: int) -> None:
        self._trainer = trainer
        self._own = trainer._vectors()
        self._initial = {name: vector.to("cpu", copy=True) for name, vector in self._own.items()}
        self._states = [{name: vector.clone() for name, vector in self._own.items()} for _ in range(members)]
        self.layout = trainer.layout
        self.steps = [0] * members

    def step(self, gains: Mapping[int, float], scheduled_step: int) -> None:
        trainer = self._trainer
        trainer.stage = (scheduled_step, scheduled_step)
        for member, gain in gains.items():
            _copy(self._states[member], self._own)
            trainer.step, trainer.swarm_gain = self.steps[member], gain
            trainer._optimizer.resume(trainer.step)
            trainer.run_slice(1)
            _copy(self._own, self._states[member])
            self.steps[member] += 1

    def read(self, member: int, at: slice) -> Tensor:
        return self._states[member]["weights"][at].cpu()

    def add(self, member: int, change: Tensor, at: slice) -> None:
        self._states[member]["weights"][at] += change.to(self._trainer.device)

    def restart(self, member: int) -> None:
        state = {name: vector for name, vector in self._initial.items() if name != "weights"}
        _copy(state, self._states[member])
        self.steps[member] = 0

    def evaluate(self, weights: Tensor) -> float:
        return self._trainer.evaluate(weights)


def _copy(source: Mapping[str, Tensor], target: Mapping[str, Tensor]) -> None:
    for name, vector in source.items():
        target[name].copy_(vector)
