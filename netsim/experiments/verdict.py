"""The verdict of an experiment's criterion, and access to results by variant.

Criteria look variants up by name and must tolerate missing ones, because an experiment's small form omits some.
"""

import math
import statistics
from collections.abc import Sequence

import msgspec

from gossamer.netsim.results import SeedResult


class ExperimentVerdict(msgspec.Struct, frozen=True, kw_only=True):
    passed: bool
    table: tuple[tuple[str, ...], ...]
    """Rows of text. The first is the header."""
    sentence: str


class VariantResults:
    def __init__(self, results: Sequence[SeedResult]) -> None:
        self._by_variant: dict[str, list[SeedResult]] = {}
        for result in results:
            self._by_variant.setdefault(result.variant, []).append(result)
        self.variants = list(self._by_variant)

    def __contains__(self, variant: str) -> bool:
        return variant in self._by_variant

    def seeds(self, variant: str) -> int:
        return len(self._by_variant.get(variant, ()))

    def values(self, variant: str, metric: str) -> list[float]:
        return list(self.by_seed(variant, metric).values())

    def by_seed(self, variant: str, metric: str) -> dict[int, float]:
        figures = {
            result.seed: result.summary.get(metric, math.nan) for result in self._by_variant.get(variant, ())
        }
        return {seed: value for seed, value in figures.items() if math.isfinite(value)}

    def median(self, variant: str, metric: str) -> float:
        values = self.values(variant, metric)
        return statistics.median(values) if values else math.nan

    def format_range(self, variant: str, metric: str, form: str = ".3f") -> str:
        return format_range(self.values(variant, metric), form)


def format_range(values: Sequence[float], form: str = ".3f") -> str:
    """Format ``values`` as their median, followed by their range if there are several. Return ``-`` if empty."""
    if not values:
        return "-"
    middle = format(statistics.median(values), form)
    return middle if len(values) == 1 else f"{middle} ({min(values):{form}} .. {max(values):{form}})"
