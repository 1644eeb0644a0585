"""Learning metrics of a simulation: accuracy, the quality of the averaged model, and how fast mixing converges.

They never modify a learner. Contraction is measured only if no merge is scheduled, so that it reflects mixing
alone. The averaged model's loss is skipped for language models, for which it would cost more than training.
"""

import math
import statistics
from dataclasses import dataclass, field

import torch
from torch import Tensor

from gossamer.netsim.world.trainer import trainer_of
from gossamer.netsim.world.world import SimMachine, World
from gossamer.node.weights.exchanges.plugin import exchanges_of
from gossamer.node.weights.mode import WeightsNode
from gossamer.training.inner.trainer import Trainer
from gossamer.training.spec.schedules import Schedule

TARGET_ACCURACY = 0.8
"""The accuracy that ``steps_to_80`` refers to."""

DEVIATION_MIN = 1e-5
"""A deviation below this fraction of the initial one is dominated by fp32 rounding."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Accuracies:
    accuracy: list[float | None]
    """Each machine's accuracy on the shared held-out set, or None if it is off."""
    merged_accuracy: float
    """The accuracy of the average of all live weights."""
    variance_ratio: float
    """A layer's weight variance relative to the start: the minimum over layers, averaged over nodes."""

    @property
    def local_accuracy(self) -> float:
        return statistics.fmean(value for value in self.accuracy if value is not None)


@dataclass(frozen=True, slots=True)
class Losses:
    merged: float
    """The loss of the average of all live weights."""
    local: float
    """The mean of the nodes' own losses."""


@dataclass(slots=True)
class LearningMetrics:
    world: World
    exact_loss: bool
    """Whether ``evaluate`` is cheap. With labelled data it is assumed to be cheap regardless."""
    _initial_variances: dict[int, list[float]] = field(default_factory=dict)
    """For each machine, the variance of each weight tensor when its first node was built."""
    _steps_to_goal: float = math.nan
    _at_merge: Accuracies | None = None
    """This and ``_losses_at_merge`` are measured when a merge comes due."""
    _losses_at_merge: Losses | None = None
    _first: tuple[Tensor, float] | None = None
    """Mean weights and deviation at the last sample before the first mix."""
    _last: tuple[Tensor, float, float] | None = None
    """Mean weights, deviation and mixes per node at the last sample whose deviation exceeded rounding error."""

    def started(self, machine: SimMachine) -> None:
        assert machine.weights_node is not None
        if machine.number not in self._initial_variances and _labelled(machine.weights_node):
            self._initial_variances[machine.number] = _variances(machine.weights_node)

    def merge_due(self) -> None:
        self._at_merge, self._losses_at_merge = self._accuracies(), self.losses()

    def sample(self) -> Accuracies | None:
        """Return the current accuracies, or None without labelled data or running nodes."""
        accuracies = self._accuracies()
        if (
            accuracies is not None
            and math.isnan(self._steps_to_goal)
            and accuracies.local_accuracy >= TARGET_ACCURACY
        ):
            self._steps_to_goal = statistics.fmean(node.mode.trainer.step for node in self._up())
        if not Schedule.of(self.world.spec).merge_points:
            self._follow_mixing()
        return accuracies

    def losses(self) -> Losses | None:
        """Return the current losses, or None if evaluation is expensive or no node is running."""
        up = self._up()
        if not up or not (self.exact_loss or all(map(_labelled, up))):
            return None
        mean, _ = self._mean_model()
        return Losses(
            merged=trainer_of(up[0]).learner.evaluate(mean.float()),
            local=statistics.fmean(trainer_of(node).learner.evaluate() for node in up),
        )

    def summary(self) -> dict[str, float]:
        figures: dict[str, float] = {}
        if (end := self._accuracies()) is not None:
            before_merge = self._at_merge or end
            figures |= {
                "local_accuracy": before_merge.local_accuracy,
                "merged_accuracy": before_merge.merged_accuracy,
                "final_accuracy": end.local_accuracy,
                "steps_to_80": self._steps_to_goal,
                "variance_ratio_min": before_merge.variance_ratio,
            }
        if (losses := self._losses_at_merge or self.losses()) is not None:
            figures["merged_minus_local"] = losses.merged - losses.local
        if self._first is not None and self._last is not None:
            (mean_first, first), (mean, last, mixes) = self._first, self._last
            unit = first / math.sqrt(len(self._up()))
            figures |= {
                "contraction": (last / first) ** (1 / mixes),
                "mean_drift": float((mean - mean_first).norm()) / unit,
            }
        return figures

    def _up(self) -> list[WeightsNode]:
        return [machine.weights_node for machine in self.world.up() if machine.weights_node is not None]

    def _mean_model(self) -> tuple[Tensor, float]:
        """Return the fp64 mean of all live weights, and the RMS distance from it."""
        models = torch.stack([trainer_of(node).learner.read() for node in self._up()]).double()
        mean = models.mean(dim=0)
        return mean, float((models - mean).square().sum(dim=1).mean().sqrt())

    def _accuracies(self) -> Accuracies | None:
        nodes = [machine.weights_node for machine in self.world.machines]
        up = self._up()
        if not up or not all(map(_labelled, up)):
            return None
        mean, _ = self._mean_model()
        ratios = [
            min(
                now / first
                for now, first in zip(_variances(node), self._initial_variances[number], strict=True)
            )
            for number, node in enumerate(nodes)
            if node is not None
        ]
        return Accuracies(
            accuracy=[None if node is None else _trainer(node).accuracy() for node in nodes],
            merged_accuracy=_trainer(up[0]).accuracy(mean.float()),
            variance_ratio=statistics.fmean(ratios),
        )

    def _follow_mixing(self) -> None:
        """Record the state before mixing starts, and the latest state that is not dominated by rounding."""
        up = self._up()
        if len(up) < 2:
            return
        mixes = statistics.fmean(exchanges_of(node).exchanger.mixes for node in up)
        mean, deviation = self._mean_model()
        if not mixes:
            self._first = mean, deviation
        elif self._first is not None and deviation > DEVIATION_MIN * self._first[1]:
            self._last = mean, deviation, mixes


def _labelled(node: WeightsNode) -> bool:
    return isinstance(learner := trainer_of(node).learner, Trainer) and learner.unit == "example"


def _trainer(node: WeightsNode) -> Trainer:
    learner = trainer_of(node).learner
    assert isinstance(learner, Trainer)
    return learner


def _variances(node: WeightsNode) -> list[float]:
    weights = trainer_of(node).learner.read()
    return [
        float(weights[span.start : span.stop].double().var(correction=0))
        for span in node.mode.trainer.layout.spans
        if span.kind == "weight"
    ]
