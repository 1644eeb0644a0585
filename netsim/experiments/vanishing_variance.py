"""The criterion of ``paper/vanishing-variance``: plain averaging stalls learning, and variance correction fixes it.

Averaging independently initialized networks shrinks their weights (Tian, Al-Ars, Kitsak, Hofstee, arXiv
2404.04616). Variants are named ``SETTING RULE``, and each setting compares the rules ``none``, ``mean`` and
``corrected``.
"""

import math
from collections.abc import Sequence

from gossamer.netsim.experiments.verdict import ExperimentVerdict, VariantResults
from gossamer.netsim.results import SeedResult

RULES = ("none", "mean", "corrected")
SAME_START = "same-start"
DEEP = "depth=6"
"""Marks settings that are deep enough for signals to vanish."""

RATIO_STALLED = 0.25
"""A layer with less than this fraction of its initial variance no longer propagates signals. The limit is 1/n."""
RATIO_PRESERVED = 0.8
SLOWER_MAX = 1.25
"""Corrected mixing may need this many times the steps of training alone, which allows for noise and sampling."""
ACCURACY_TOLERANCE = 0.03
"""Closer accuracies count as equal, given 180 held-out examples."""


def judge(results: Sequence[SeedResult]) -> ExperimentVerdict:
    """Check that plain averaging stalls deep networks, and that correction matters only if initial weights differ."""
    by_variant = VariantResults(results)
    settings = list(dict.fromkeys(variant.rpartition(" ")[0] for variant in by_variant.variants))
    table: list[tuple[str, ...]] = [
        ("setting", "rule", "steps to 80 %", "seeds", "accuracy", "variance left")
    ]
    for setting in settings:
        table += [_row(by_variant, setting, rule) for rule in RULES if f"{setting} {rule}" in by_variant]
    deep = [setting for setting in settings if DEEP in setting and SAME_START not in setting]
    stalls = [_stalls(by_variant, f"{setting} mean") for setting in deep]
    learns = [_learns(by_variant, setting) for setting in deep]
    same = [_makes_no_difference(by_variant, setting) for setting in settings if SAME_START in setting]
    passed = bool(deep) and bool(same) and all((*stalls, *learns, *same))
    return ExperimentVerdict(
        passed=passed,
        table=tuple(table),
        sentence=(
            f"of {len(deep)} settings with six layers and different initial weights, plain averaging stalls in "
            f"{sum(stalls)}, and corrected averaging learns at least about as fast as no mixing in {sum(learns)}; from "
            f"equal initial weights the correction changes nothing in {sum(same)} of {len(same)}"
        ),
    )


def _row(by_variant: VariantResults, setting: str, rule: str) -> tuple[str, ...]:
    variant = f"{setting} {rule}"
    reached = len(by_variant.values(variant, "steps_to_80"))
    return (
        setting,
        rule,
        by_variant.format_range(variant, "steps_to_80", ".0f") if reached else "never",
        f"{reached} of {by_variant.seeds(variant)}",
        by_variant.format_range(variant, "local_accuracy"),
        by_variant.format_range(variant, "variance_ratio_min"),
    )


def _stalls(by_variant: VariantResults, variant: str) -> bool:
    ratios = by_variant.values(variant, "variance_ratio_min")
    return not by_variant.values(variant, "steps_to_80") and bool(ratios) and max(ratios) < RATIO_STALLED


def _learns(by_variant: VariantResults, setting: str) -> bool:
    """Return whether corrected mixing reaches 80 % in every seed, about as fast as training alone (if that does)."""
    variant = f"{setting} corrected"
    steps = by_variant.values(variant, "steps_to_80")
    ratios = by_variant.values(variant, "variance_ratio_min")
    if len(steps) < by_variant.seeds(variant) or not steps or min(ratios) < RATIO_PRESERVED:
        return False
    # The topology is irrelevant without mixing, so settings that differ only in topology share one baseline.
    reference = f"{setting} none" if f"{setting} none" in by_variant else f"{setting.split(' ')[0]} none"
    alone = by_variant.median(reference, "steps_to_80")
    return math.isnan(alone) or by_variant.median(variant, "steps_to_80") <= SLOWER_MAX * alone


def _makes_no_difference(by_variant: VariantResults, setting: str) -> bool:
    plain = by_variant.median(f"{setting} mean", "local_accuracy")
    corrected = by_variant.median(f"{setting} corrected", "local_accuracy")
    return abs(plain - corrected) <= ACCURACY_TOLERANCE
