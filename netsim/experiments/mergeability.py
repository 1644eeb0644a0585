"""The criterion of ``paper/mergeability``: one final merge is enough if the nodes mixed occasionally before it.

See arXiv 2507.06542. Variants are named ``start=S p=P``. S says whether nodes start from their own or from
shared weights, and P is the probability that a scheduled exchange takes place.
"""

import re
import statistics
from collections.abc import Sequence

from gossamer.netsim.experiments.verdict import ExperimentVerdict, VariantResults
from gossamer.netsim.results import SeedResult

NAME = re.compile(r"start=(own|shared) p=([0-9.]+)")

USELESS_ACCURACY = 0.25
"""With ten classes, a model below this accuracy has learned nothing useful."""
GOOD_ACCURACY = 0.85
GAIN_MIN = 0.05
"""The accuracy that a merge must add for nodes that rarely mix, averaged over seeds."""
ONE_EXAMPLE = 0.006
"""The accuracy that one of the 180 held-out examples accounts for. Smaller drops are ignored."""
PREVIEW_TOLERANCE = 0.02
"""The allowed gap between the previewed and the actual accuracy of a merge. A few steps lie between the two."""


def judge(results: Sequence[SeedResult]) -> ExperimentVerdict:
    """Check that merging fails for nodes that never mixed, and clearly helps nodes that mixed rarely."""
    by_variant = VariantResults(results)
    table: list[tuple[str, ...]] = [
        ("start", "p", "mixes per node", "local", "merged (preview)", "after the merge", "gain")
    ]
    gains: dict[str, list[float]] = {}
    for variant in by_variant.variants:
        start, chance = _parse_variant(variant)
        local = by_variant.by_seed(variant, "local_accuracy")
        after = by_variant.by_seed(variant, "final_accuracy")
        gains[variant] = [after[seed] - local[seed] for seed in local]
        table.append(
            (
                start,
                f"{chance:g}",
                by_variant.format_range(variant, "mixes_per_node", ".0f"),
                by_variant.format_range(variant, "local_accuracy"),
                by_variant.format_range(variant, "merged_accuracy"),
                by_variant.format_range(variant, "final_accuracy"),
                f"{sum(gains[variant]) / max(1, len(gains[variant])):+.3f}",
            )
        )
    mixed = [variant for variant in by_variant.variants if _parse_variant(variant)[1] > 0]
    rare = min(
        (variant for variant in mixed if _parse_variant(variant)[0] == "own"),
        key=lambda name: _parse_variant(name)[1],
        default="",
    )
    never = max(by_variant.values("start=own p=0", "final_accuracy"), default=1.0)
    seldom = min(by_variant.values(rare, "final_accuracy"), default=0.0)
    rare_gain = statistics.fmean(gains.get(rare) or [0.0])
    mixed_gains = [gain for variant in mixed for gain in gains[variant]]
    passed = (
        never < USELESS_ACCURACY
        and seldom > GOOD_ACCURACY
        and rare_gain >= GAIN_MIN
        and all(gain > -ONE_EXAMPLE for gain in mixed_gains)
        and all(_matches_preview(by_variant, variant) for variant in by_variant.variants)
    )
    return ExperimentVerdict(
        passed=passed,
        table=tuple(table),
        sentence=(
            f"from different initial weights, the merged model's accuracy is at most {never:.3f} without any exchange "
            f"and at least {seldom:.3f} after {by_variant.median(rare, 'mixes_per_node'):.0f} mixes per node, "
            f"{rare_gain:+.3f} over the local models; after any mixing, a merge loses at most one example "
            f"(smallest gain {min(mixed_gains, default=0.0):+.3f})"
        ),
    )


def _parse_variant(variant: str) -> tuple[str, float]:
    match = NAME.fullmatch(variant)
    assert match is not None, f"{variant} is not a variant of this experiment"
    return match[1], float(match[2])


def _matches_preview(by_variant: VariantResults, variant: str) -> bool:
    """Return whether exactly one merge was committed, with the accuracy of the average of the live weights."""
    merged, after = (by_variant.by_seed(variant, metric) for metric in ("merged_accuracy", "final_accuracy"))
    return by_variant.values(variant, "commits") == [1.0] * by_variant.seeds(variant) and all(
        abs(merged[seed] - after[seed]) <= PREVIEW_TOLERANCE for seed in after
    )
