"""Computes the ε of DP-SGD with Opacus's PRV accountant (Gopi et al., arXiv 2106.02848). No I/O."""

import functools
import math
import warnings
from collections import Counter
from collections.abc import Iterable
from typing import Any, NamedTuple

from gossamer.common.errors import GossamerError
from gossamer.common.imports import large_imports
from gossamer.training.models.definition.extras import INSTALL

NOISE_MIN, NOISE_MAX = 0.3, 100.0
"""The accountant is unreliable with less noise, and steps learn nothing with more."""
NOISE_TOLERANCE = 1.002
GRID_ORDERS = [1.5, *range(2, 13), 16, 24, 32, 48, 63]
"""The Rényi orders that bound the accountant's grid. Opacus's 151 take most of its time, and fewer only widen it."""


class NoisySteps(NamedTuple):
    noise: float
    """The standard deviation of the noise, as a multiple of the clipping norm."""
    rate: float
    """The probability with which a step samples each record."""
    steps: int


History = tuple[NoisySteps, ...]


def combined(parts: Iterable[NoisySteps]) -> History:
    """Return ``parts`` with one entry for each noise and rate. Their order does not affect ε."""
    steps = Counter[tuple[float, float]]()
    for part in parts:
        steps[part.noise, part.rate] += part.steps
    return tuple(NoisySteps(*key, count) for key, count in sorted(steps.items()) if count)


@functools.lru_cache(maxsize=256)
def epsilon_of(history: History, delta: float) -> float:
    """Return an upper bound on the ε of all steps together, for adding or removing one record."""
    if not history:
        return 0.0
    accountant = _accountants().PRVAccountant()
    accountant.history = list(history)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # These concern the size of its grid, and log(0) at a rate of 1.
        epsilon = float(accountant.get_epsilon(delta))
    return math.inf if math.isnan(epsilon) else max(0.0, epsilon)


def epsilon_after(history: History, more: NoisySteps, delta: float) -> float:
    return epsilon_of(combined([*history, more]), delta)


def noise_within(
    epsilon: float, delta: float, *, rate: float, steps: int, history: History = ()
) -> float | None:
    """Return about the least noise with which ``history`` and further ``steps`` stay within ``epsilon``, if any does.

    The search descends, because the accountant needs much time and memory for a noise that is far too low.
    """

    def suffices(noise: float) -> bool:
        return epsilon_after(history, NoisySteps(noise, rate, steps), delta) <= epsilon

    if not suffices(high := NOISE_MAX):
        return None
    while suffices(low := max(NOISE_MIN, high / 2)):
        if low == NOISE_MIN:
            return low
        high = low
    while high / low > NOISE_TOLERANCE:
        middle = math.sqrt(low * high)
        low, high = (low, middle) if suffices(middle) else (middle, high)
    return high


def _accountants() -> Any:
    try:
        with large_imports():
            from opacus import accountants
    except ImportError as error:
        raise GossamerError(
            "this run trains with differential privacy, but Opacus is not installed",
            why=f"it is an optional extra of gossamer ({error})",
            fix=INSTALL,
        ) from error
    accountants.RDPAccountant.DEFAULT_ALPHAS = GRID_ORDERS
    return accountants
