"""The size of a member's steps. No other module derives it from ``train.batch`` and ``train.accumulate``."""

from typing import NamedTuple

from gossamer.training.spec.sections import TrainSpec


class StepPlan(NamedTuple):
    batch: int
    """The sequences, or labelled examples, in one batch."""
    batches: int
    """The batches whose gradients one step accumulates."""

    @classmethod
    def of(cls, train: TrainSpec) -> StepPlan:
        return cls(train.batch, train.accumulate or 1)

    @property
    def sequences(self) -> int:
        """The sequences in one step."""
        return self.batch * self.batches

    def sequences_until(self, step: int) -> int:
        """Return the sequences in all steps before ``step``."""
        return step * self.sequences
