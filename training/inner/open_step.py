"""An unfinished step. It can be suspended between two micro-batches, and within Muon's update of a large model."""

from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from torch import Tensor

from gossamer.training.data.batches.windows import Batch
from gossamer.training.data.sharing import ReadingState
from gossamer.training.inner.checks.card_watch import Check


@dataclass(frozen=True, slots=True, eq=False)
class OpenUpdate:
    loss: Tensor
    is_finite: Tensor
    """Whether the gradient and the loss are finite."""
    gradient_norm: Tensor
    parts: Iterator[None]


@dataclass(slots=True, eq=False)
class OpenStep:
    batches: Sequence[Batch]
    target_counts: Tensor
    """The number of targets in each batch, or whatever else the objective counts. It is on the host."""
    reading: ReadingState | None
    """The place in the data before the step."""
    rate: float
    swarm_gain: float
    """Like the rate, it is fixed when the step begins, so that all ranks use the same."""
    replayed: Sequence[Batch] = ()
    """Single sequences that add to this rank's gradient, but not to the loss or the counts."""
    passes: deque[list[Batch]] | None = None
    """The micro-batches that are left. None if the gradient has to be computed from the start."""
    check: Check | None = None
    """Set while the first of them is being repeated."""
    losses: list[Tensor] = field(default_factory=list)
    update: OpenUpdate | None = None
    """Set once the gradient is complete."""

    @property
    def divisor(self) -> Tensor:
        """What each micro-batch divides its loss by. The count of the whole step would make fp16 underflow."""
        return self.target_counts[0].clamp(min=1)
