"""What the losses of a run say of whether it learns: nothing as long as all is well.

Owns the smoothed loss that people are shown, and the judgement of it. Measured against what a model comes to that has
learned nothing, or, where it began with trained weights, against how it began. IO-free. Early steps, single bad
batches and what a merge costs for a moment are no reason to say anything.
"""

from __future__ import annotations

import math

from gossamer.training.spec.models import GptSpec, MlpSpec
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import OneByteSpec

SMOOTHING_STEPS = 20
"""Advertised loss and speed are exponential means over about this many steps."""
WORSE_BY = 0.5
"""Nats above guessing: initial weights are off by less."""
WORSE_STEPS = 50
"""In a row, or half of all steps where the run has fewer than twice as many."""
RISE = 1.0
"""Nats above the first losses, where the model had learned before."""
LOST_STEPS = 20
"""In a row, without a loss that is a number."""
NO_GAIN = 0.01
"""Of the loss: what is no closer to guessing in the end than this has learned nothing."""


def loss_of_guessing(spec: RunSpec) -> float | None:
    """Mean loss of who says of all answers that they are alike likely; None where the model has learned before."""
    match spec.model:
        case GptSpec(vocab=answers) | MlpSpec(classes=answers):
            return math.log(answers)
    return None


class LossWatch:
    """Follows the training loss of one process."""

    def __init__(self, spec: RunSpec) -> None:
        self.loss: float | None = None
        """Smoothed; None before the first step."""
        self._guessing = loss_of_guessing(spec)
        self._spec = spec
        self._worse_steps_max = min(WORSE_STEPS, spec.train.steps // 2)
        self._began = self._began_steps = 0.0
        """Of a model that had learned before: the sum of its first losses, and of how many steps."""
        self._worse_steps = self._lost_steps = 0
        """In a row, up to now."""

    def took(self, step: int, steps: int, loss: float) -> None:
        """The last ``steps`` steps, up to the run's ``step``, had the mean ``loss``."""
        if not math.isfinite(loss):
            # What overflowed has left the weights as they were; in the mean it would stay for ever.
            self._lost_steps += steps
            return
        self._lost_steps = 0
        keep = math.exp(-steps / SMOOTHING_STEPS)
        self.loss = loss if self.loss is None else keep * self.loss + (1 - keep) * loss
        if step <= SMOOTHING_STEPS:
            self._began += steps * loss
            self._began_steps += steps
        self._worse_steps = self._worse_steps + steps if loss > self._limit else 0

    @property
    def _limit(self) -> float:
        if self._guessing is not None:
            return self._guessing + WORSE_BY
        # Who was not there from the beginning does not know what it was like.
        return self._began / self._began_steps + RISE if self._began_steps else math.inf

    def problem(self, *, finished: bool = False) -> str:
        """Why the run does not learn, and what to change, for people; empty while it does."""
        if self._lost_steps >= LOST_STEPS:
            return (
                f"the last {self._lost_steps:,} steps have taught the model nothing: their loss is not a number."
                f" {advice(self._spec, 'lower')}"
            )
        if self.loss is None:
            return ""
        if self._worse_steps > self._worse_steps_max:
            than = "it was when the run began"
            if self._guessing is not None:
                than = f"guessing, which comes to {self._guessing:.2f}"
            return (
                f"the model is worse than {than}: its loss is {self.loss:,.2f}. {advice(self._spec, 'lower')}"
            )
        if finished and self._guessing is not None and self.loss > (1 - NO_GAIN) * self._guessing:
            return (
                f"the model has learned nothing: its loss is {self.loss:.2f}, and guessing comes to"
                f" {self._guessing:.2f}. {advice(self._spec, 'raise steps under [train], or')}"
            )
        return ""


def merged_problem(spec: RunSpec, merged: float | None, at_start: float | None) -> str:
    """The same of the model that the last merge made, by its held-out loss, which outlasts the process."""
    guessing = loss_of_guessing(spec)
    if merged is None:
        return ""
    if guessing is not None and merged > guessing + WORSE_BY:
        than = f"guessing, which comes to {guessing:.2f}"
    elif at_start is not None and merged > (1 + NO_GAIN) * at_start:
        than = f"the one that the run began with, whose loss was {at_start:.4f}"
    else:
        return ""
    return (
        f"the merged model is worse than {than}: its held-out loss is {merged:,.4f}. {advice(spec, 'lower')}"
    )


def advice(spec: RunSpec, change: str) -> str:
    """What to do about a run whose rate is not right: ``change`` it."""
    one_byte = isinstance(spec.one_byte, OneByteSpec)
    rate = "step_size under [one_byte]" if one_byte else "learning_rate under [optimizer]"
    return f"In the run spec, {change} {rate}, and start that as a new run: gossamer run --run SPEC.toml"
