"""Smooths the training loss and detects runs that diverge or do not learn. Brief spikes trigger no warning."""

import math

from gossamer.node.rules.plans import last_undoable
from gossamer.training.spec.models import GptSpec, MlpSpec
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import OneByteSpec

SMOOTHING_STEPS = 20
"""The reported loss and speed are exponential moving averages over at most about this many steps."""
SMOOTHING_SHARE = 0.1
"""Early in a run the loss falls quickly, so it is averaged over only this fraction of the steps so far."""
WORSE_BY = 0.5
"""A loss this many nats above uniform guessing is too high. Freshly initialized weights stay below that."""
WORSE_STEPS = 50
"""Consecutive steps with too high a loss that trigger a warning. Capped at half of the run's steps."""
RISE = 1.0
"""For a Hugging Face model, a loss this many nats above its first losses is too high."""
NON_FINITE_STEPS = 20
"""Consecutive steps with a non-finite loss that trigger a warning."""
NO_GAIN = 0.01
"""A final loss within this fraction of uniform guessing means that the model has learned nothing."""


def loss_of_guessing(spec: RunSpec, vocabulary: int | None = None) -> float | None:
    """Return the loss of uniform guessing, or None for a pretrained model.

    The ``vocabulary`` of a Hugging Face model is not in the spec.
    """
    match spec.model:
        case GptSpec(vocab=outputs) | MlpSpec(classes=outputs):
            return math.log(outputs)
    return math.log(vocabulary) if vocabulary and spec.is_from_scratch else None


class LossMonitor:
    def __init__(self, spec: RunSpec) -> None:
        self.loss: float | None = None
        """Smoothed; None before the first step, and until the first one after a rollback."""
        self._weight = 0.0
        """The total weight of the losses in the average. Dividing by it removes the bias toward the first one."""
        self._guessing = loss_of_guessing(spec)
        self._spec = spec
        self._worse_steps_max = min(WORSE_STEPS, spec.train.steps // 2)
        self._initial_loss_sum = self._initial_steps = 0.0
        """The sum of the run's first losses and their number: the baseline for a pretrained model."""
        self._worse_steps = self.non_finite_steps = 0
        self._lowest = math.inf
        self.risen_steps = 0
        """How many of the latest steps in a row left the smoothed loss ``RISE`` above its lowest value."""

    def update(self, step: int, steps: int, loss: float) -> None:
        """Record that the last ``steps`` steps, ending at ``step``, had the mean ``loss``."""
        if not math.isfinite(loss):
            # Steps that overflow do not change the weights, and their loss would poison the average forever.
            self.non_finite_steps += steps
            self.risen_steps += steps
            return
        self.non_finite_steps = 0
        keep = math.exp(-steps / min(SMOOTHING_STEPS, SMOOTHING_SHARE * max(1, step)))
        self._weight = keep * self._weight + (1 - keep)
        self.loss = loss if self.loss is None else self.loss + (1 - keep) / self._weight * (loss - self.loss)
        self._lowest = min(self._lowest, self.loss)
        self.risen_steps = self.risen_steps + steps if self.loss > self._lowest + RISE else 0
        if step <= SMOOTHING_STEPS:
            self._initial_loss_sum += steps * loss
            self._initial_steps += steps
        self._worse_steps = self._worse_steps + steps if loss > self._limit else 0

    def forget(self) -> None:
        """Start a new average, because a rollback has replaced the weights that had these losses."""
        self.loss, self._weight, self._worse_steps, self.risen_steps = None, 0.0, 0, 0

    @property
    def _limit(self) -> float:
        if self._guessing is not None:
            return self._guessing + WORSE_BY
        # A process that missed the run's first steps has no baseline.
        return self._initial_loss_sum / self._initial_steps + RISE if self._initial_steps else math.inf

    def problem(self, *, finished: bool = False, vocabulary: int | None = None) -> str:
        """Return a warning with advice if the run is not learning, or an empty string."""
        if self.non_finite_steps >= NON_FINITE_STEPS:
            return (
                f"the last {self.non_finite_steps:,} steps were skipped: their loss is not a number."
                f" {advice(self._spec, 'lower')}"
            )
        if self.loss is None:
            return ""
        if self._worse_steps > self._worse_steps_max:
            than = "it was when the run began"
            if self._guessing is not None:
                than = f"guessing (loss {self._guessing:.2f})"
            return (
                f"the model is worse than {than}: its loss is {self.loss:,.2f}. {advice(self._spec, 'lower')}"
            )
        guessing = loss_of_guessing(self._spec, vocabulary)
        if finished and guessing is not None and self.loss > (1 - NO_GAIN) * guessing:
            return (
                f"the model has learned nothing: its loss is {self.loss:.2f}, and random guessing gives"
                f" {guessing:.2f}. {advice(self._spec, 'raise steps under [train], or')}"
            )
        return ""


def merged_problem(spec: RunSpec, merged: float | None, at_start: float | None) -> str:
    """Like ``LossMonitor.problem``, but for the last merged model, whose held-out loss is stored across restarts."""
    guessing = loss_of_guessing(spec)
    if merged is None:
        return ""
    if guessing is not None and merged > guessing + WORSE_BY:
        than = f"guessing (loss {guessing:.2f})"
    elif at_start is not None and merged > (1 + NO_GAIN) * at_start:
        than = f"the initial model (loss {at_start:.4f})"
    else:
        return ""
    model = "trained" if spec.one_byte else "merged"
    return (
        f"the {model} model is worse than {than}: its held-out loss is {merged:,.4f}. {advice(spec, 'lower')}"
    )


def advice(spec: RunSpec, change: str) -> str:
    if last_undoable(spec) and change == "lower":
        return "If the last change of plan caused this, a steward can return: gossamer train change --undo"
    one_byte = isinstance(spec.one_byte, OneByteSpec)
    rate = "step_size under [one_byte]" if one_byte else "learning_rate under [optimizer]"
    return f"In the run spec, {change} {rate}, then start a new run: gossamer run --run SPEC.toml"
