"""A model in training, as the trainer's process or the simulator calls it on behalf of a node.

``training.inner.trainer.Trainer`` implements it, and simulations may substitute anything whose weights are a flat
vector. A learner does not deal with peers. It is not thread-safe, except that ``peek`` and the stream from
``snapshot`` may be used concurrently with training.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Protocol

from torch import Tensor

from gossamer.common.buffers import Data
from gossamer.common.errors import GossamerError
from gossamer.training.codecs.codec import all_finite
from gossamer.training.data.sharing import SharedReader
from gossamer.training.layout import ParameterLayout
from gossamer.training.spec.run_spec import RunSpec

Snapshot = Iterable[Data]
"""A checkpoint as a one-shot stream of parts. Each part is valid only until the next is requested."""


@dataclass(frozen=True, slots=True)
class SliceReport:
    steps: int
    tokens: int
    loss: float | None
    """None if there were no steps, or if a user's program has logged no loss."""
    seconds: float = 0.0
    """How long the steps took, if they ran in another process."""

    def followed_by(self, later: SliceReport) -> SliceReport:
        tokens, loss = self.tokens + later.tokens, later.loss if self.loss is None else self.loss
        if self.loss is not None and later.loss is not None:
            loss = (self.loss * self.tokens + later.loss * later.tokens) / max(1, tokens)
        return SliceReport(self.steps + later.steps, tokens, loss, self.seconds + later.seconds)


NO_STEPS = SliceReport(0, 0, None)


@dataclass(frozen=True, slots=True)
class UpdateReport:
    learning_rate: float
    """The scheduled rate, without the factor of ``optimizer.scale_with_weights``."""
    gradient_norm: float
    """Before clipping."""


class WeightsUnavailable(GossamerError):
    """The live weights cannot be read now, because the process that holds them is busy or gone."""


@dataclass(frozen=True, slots=True)
class HeldOutSample:
    """A fixed part of the held-out data, in pieces that each cost less than an inner step."""

    digest: bytes
    """Losses on samples with the same digest are comparable."""
    size: int
    """The number of targets."""
    pieces: Sequence[Callable[[Tensor | None], Tensor]]
    """Each takes flat weights, or None for the live weights, and returns the loss of each of its targets."""
    share: float = 1.0
    """About what fraction of the held-out data it is."""


class Learner(Protocol):
    """One node's model in training. Weights are flat fp32 CPU tensors in the order of ``layout``."""

    tokens: int
    """Tokens trained on since the start of the run. They determine this learner's weight in a merge."""

    stage: tuple[int, int]
    """The range of steps that the swarm is in. It clamps the learning-rate schedule of a faster or slower learner."""

    rate_factor: float
    """Multiplies the learning rate. It falls with each repair of a loss spike, which also resets the momentum."""

    swarm_gain: float
    """Raises the learning rate and shortens the momentum; 1 when alone. See ``training.outer.swarm_scaling``."""

    @property
    def spec(self) -> RunSpec: ...

    @property
    def step(self) -> int:
        """Inner steps taken since the start of the run."""

    @property
    def idle_steps(self) -> int:
        """How many of those steps were skipped by ``skip_steps``."""

    @property
    def reader(self) -> SharedReader | None:
        """Chooses the sequences to train on, if the run divides data among its members."""

    @property
    def layout(self) -> ParameterLayout: ...

    def run_slice(self, steps: int) -> SliceReport:
        """Take ``steps`` inner steps."""

    def skip_steps(self, steps: int) -> None:
        """Advance ``step`` without training."""

    def read(self, fragment: int | None = None) -> Tensor:
        """Return a copy of the live weights, or of one fragment."""

    def peek(self, at: slice) -> Tensor:
        """Return part of the live weights on the CPU, from any thread. It may be a view that later steps change."""

    def add_change(self, change: Tensor, start: int = 0) -> None:
        """Add a change that is known to be finite to the weights from ``start`` on."""

    def write(self, values: Tensor) -> None:
        """Replace the live weights. Raises ValueError unless every element is finite."""

    def evaluate(self, values: Tensor | None = None, *, bytes_max: int | None = None) -> float:
        """Return the held-out loss of the live weights, or of ``values``, on at most about ``bytes_max`` of data."""

    def held_out_sample(self) -> HeldOutSample:
        """Return the sample for the held-out curve. It is the same on every call and after a restart."""

    def save(self) -> bytes:
        """Return a checkpoint with everything needed to resume."""

    def snapshot(self) -> Snapshot:
        """Capture a checkpoint now, as a stream that another thread may read while training continues."""

    def load(self, data: Data) -> None:
        """Restore a checkpoint. If any of it is invalid, raise CheckpointError and change nothing."""


def check_values(values: Tensor, count: int) -> None:
    if values.shape != (count,):
        raise ValueError(f"shape {tuple(values.shape)}, expected ({count},)")
    if not all_finite(values):
        raise ValueError("an element is not finite")
