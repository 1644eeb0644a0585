"""The learning-rate factors of ``optimizer.scale_with_weights``. They are empirical fits: see docs/ALGORITHMS.md.

Both optimizers move every weight by about the same amount. Larger base weights therefore need a higher rate, and so do
narrower and shallower models, whose outputs add up fewer such changes.
"""

import math
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace

from gossamer.training.spec.pretraining import CONTINUED_RATE_BY_WIDTH
from gossamer.training.spec.recommended import FULL_TUNING_RATE
from gossamer.training.spec.run_spec import RunSpec

RATE_FACTOR_MAX = 12.0
"""Limit on AdamW's factor, including the swarm's. Above it, the loss of distilgpt2 spiked."""
WHITENED_FACTOR_MAX = 36.0

USUAL_MAGNITUDE = 0.02

FITTED_WIDTH_MIN = 128
"""The narrowest model to which the whitened rates were fitted. Below it, B's rate grows as the width falls."""
NARROW_FACTOR_MAX = 2.0
"""Limit on that growth, which was not measured on much narrower models."""

ROW_FACTOR = 25.0
"""The factor for trained rows per unit of their root mean square, at ROW_WIDTH."""
ROW_WIDTH = 512
LOGIT_FACTOR = 1500.0
"""Limits that factor times the norm of the head's input, and with it how far one step can move a logit."""


@dataclass(frozen=True, slots=True)
class RowScale:
    magnitude: float
    """The root mean square of the frozen rows."""
    input_norm: float
    """For the output head, the L1 norm of its input, and otherwise 0. It differs twentyfold between small models."""


@dataclass(frozen=True, slots=True)
class ModelScale:
    magnitude: float
    """The median root mean square of the base model's matrices."""
    width: float
    """The median of their smaller dimensions."""
    layers: int
    """The number of layers that are trained."""
    rows: Mapping[str, RowScale] = field(default_factory=dict)
    """For ``model.lora.train_rows``, by the name of their deltas."""


@dataclass(frozen=True, slots=True)
class RateFactors:
    """The factors for whatever AdamW trains, and for whitened A and B matrices."""

    adamw: float = 1.0
    a: float = 1.0
    b: float = 1.0
    rows: Mapping[str, float] = field(default_factory=dict)
    """Replaces ``adamw`` for the tensors with these names."""


UNSCALED = RateFactors()


def count_layers(names: Iterable[str]) -> int:
    """Return the number of numbered blocks that the parameters with these ``names`` belong to, or 1."""
    return len({match[0] for name in names if (match := re.match(r"(.*?\.)??\d+\.", name))}) or 1


def rate_factors(
    model: ModelScale, *, step_tokens: int | None = None, steps: int = 1, trains_a: bool = True
) -> RateFactors:
    """The rates grow with the step. A user's own loop does not know its ``step_tokens``, and gets cautious ones."""
    for_weights = math.pow(model.magnitude / USUAL_MAGNITUDE, 1.4)
    shallowness = min(1, 6 / model.layers)
    tokens = min(step_tokens or 512, 2048)
    for_model = for_weights * math.sqrt(320 / model.width) * math.pow(shallowness, 0.75)
    adamw = _clamped(for_model * math.pow(tokens / 128, 0.25), 1.0, RATE_FACTOR_MAX)
    for_step = tokens / 128 if step_tokens else 1
    # Noise adds up in A and in B, so its effect on their product grows in proportion to the length of the run.
    for_run = math.pow(for_step * min(1, 1000 / steps), 0.25)
    whitened = _clamped(0.87 * for_weights * math.pow(shallowness, 0.25), 0.4, WHITENED_FACTOR_MAX)
    whitened *= _clamped(FITTED_WIDTH_MIN / model.width, 1.0, NARROW_FACTOR_MAX)
    # B's rate relies on A growing far beyond its initial values.
    b = for_run * whitened if trains_a else adamw
    rows = {name: for_run * _row_factor(scale, model.width) for name, scale in model.rows.items()}
    return RateFactors(adamw, for_run * math.sqrt(min(1, 768 / model.width)), b, rows)


def _row_factor(scale: RowScale, width: float) -> float:
    factor = ROW_FACTOR * scale.magnitude * math.sqrt(ROW_WIDTH / width)
    return min(factor, LOGIT_FACTOR / scale.input_norm) if scale.input_norm else factor


def rate_factors_in_run(spec: RunSpec, model: ModelScale) -> RateFactors:
    return rate_factors(
        model if spec.lora else replace(model, layers=1),
        step_tokens=spec.step_tokens,
        steps=spec.train.steps,
        trains_a=not (spec.lora and spec.lora.freeze_a),
    )


def tuning_rate(width: int) -> float:
    """Return ``optimizer.learning_rate`` for fine-tuning all weights of a model from scratch.

    Muon leaves large weights, so their factor is at its limit, and no longer makes up for a small width.
    """
    return max(FULL_TUNING_RATE, float(f"{CONTINUED_RATE_BY_WIDTH / width / RATE_FACTOR_MAX:.2g}"))


def _clamped(factor: float, minimum: float, maximum: float) -> float:
    return min(max(factor, minimum), maximum)
