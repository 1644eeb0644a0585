"""The criterion of ``paper/mixing-rates``: fragment exchange converges as fast as theory predicts.

Variants are named ``n=N s=S PACE``: each of N nodes pulls from S others, either all at once (``lockstep``) or
each at its own time (``staggered``). Lockstep follows the theory of random pull. Staggered nodes still mix
once per round, but they often pull values that were already mixed in that round. They converge faster, as
Gauss-Seidel iteration does compared with Jacobi.
"""

import math
import re
from collections.abc import Sequence

import numpy as np

from gossamer.netsim.experiments.verdict import ExperimentVerdict, VariantResults
from gossamer.netsim.results import SeedResult

NAME = re.compile(r"n=([0-9]+) s=([0-9]+) (lockstep|staggered)")

ROUNDS = 13
RELATIVE_ERROR_MAX = 0.06
"""The allowed deviation of a measured rate, averaged over seeds, from theory."""
DRIFT_MAX = 1.5
"""The allowed drift of the mean, in standard errors of a mean of n."""


def judge(results: Sequence[SeedResult]) -> ExperimentVerdict:
    by_variant = VariantResults(results)
    table: list[tuple[str, ...]] = [
        ("nodes", "exchange", "models sent", "rho", "theory", "rho per model", "mean moves")
    ]
    worst, drift = 0.0, 0.0
    for variant in sorted(by_variant.variants, key=lambda name: _parse_variant(name)[0]):
        members, s, pace = _parse_variant(variant)
        theory = (staggered_rho if pace == "staggered" else lockstep_rho)(members, s)
        measured = float(np.mean(by_variant.values(variant, "contraction") or [np.nan]))
        moved = float(np.mean(by_variant.values(variant, "mean_drift") or [np.nan]))
        # A missing figure is NaN, which fails these comparisons and counts as infinitely far off.
        worst = max(worst, abs(measured / theory - 1)) if measured > 0 else np.inf
        drift = max(drift, moved) if moved >= 0 else np.inf
        table.append(
            (
                str(members),
                f"Gossamer, s={s}, {pace}",
                str(s),
                by_variant.format_range(variant, "contraction"),
                f"{theory:.3f}",
                f"{measured ** (1 / s):.3f}",
                f"{moved:.2f}",
            )
        )
    return ExperimentVerdict(
        passed=bool(results) and worst <= RELATIVE_ERROR_MAX and drift <= DRIFT_MAX,
        table=tuple(table),
        sentence=(
            f"Gossamer's exchange contracts within {worst:.1%} of the theoretical rate, in lockstep and staggered, and "
            f"moves the mean by at most {drift:.2f} standard deviations"
        ),
    )


def lockstep_rho(members: int, s: int) -> float:
    """Return the contraction per round if all members pull at the same time from ``s`` random others."""
    variance = (1 - s / (members - 1)) / (s + 1)
    return math.sqrt(variance - variance * (1 - variance) / members)


def staggered_rho(members: int, s: int, rounds: int = ROUNDS) -> float:
    """Return the contraction per round if members mix one at a time, in the same order each round.

    The result is exact for the expected squared deviation. It propagates the second moments E[x x^T] of the
    initially uncorrelated values through each member's mix with ``s`` random others.
    """
    moments = np.eye(members)
    p_one, p_both = s / (members - 1), s * (s - 1) / ((members - 1) * max(1, members - 2))

    def deviation() -> float:
        return float(np.trace(moments) - moments.sum() / members)

    first = deviation()
    for _ in range(rounds):
        for member in range(members):
            own = moments[member, member]
            with_others = moments[member].sum() - own
            squares = np.trace(moments) - own
            products = moments.sum() - own - 2 * with_others - squares
            row = (moments[member] + p_one * (moments.sum(axis=0) - moments[member])) / (s + 1)
            square = (own + 2 * p_one * with_others + p_one * squares + p_both * products) / (s + 1) ** 2
            moments[member] = moments[:, member] = row
            moments[member, member] = square
    return float((deviation() / first) ** (1 / (2 * rounds)))


def _parse_variant(variant: str) -> tuple[int, int, str]:
    match = NAME.fullmatch(variant)
    assert match is not None, f"{variant} is not a variant of this experiment"
    return int(match[1]), int(match[2]), match[3]
