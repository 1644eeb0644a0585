"""Shared reporting for benchmarks: medians with their range, targets, and one output line per figure.

On a shared machine, the same code can be twice as slow a minute later. A benchmark therefore alternates
between its subject and its baseline and reports the median of the pairwise ratios, never the ratio of two
separate runs.
"""

import statistics
from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Figure:
    """A measured figure: the ``values`` of all repeats, and an optional target."""

    name: str
    unit: str
    values: tuple[float, ...]
    at_least: float | None = None
    at_most: float | None = None

    @property
    def median(self) -> float:
        return statistics.median(self.values)

    @property
    def met(self) -> bool | None:
        """Whether the median meets the target, or None if there is no target."""
        if self.at_least is not None:
            return self.median >= self.at_least
        if self.at_most is not None:
            return self.median <= self.at_most
        return None

    def line(self) -> str:
        target = ""
        if self.at_least is not None:
            target = f"at least {self.at_least:g}"
        elif self.at_most is not None:
            target = f"at most {self.at_most:g}"
        verdict = {True: "met", False: "MISSED", None: ""}[self.met]
        spread = f"{min(self.values):.3g} .. {max(self.values):.3g}"
        return f"{self.name:<58} {self.median:>10.4g} {self.unit:<8} {spread:>18}   {target:<14} {verdict}"


def ratios(subject: Sequence[float], baseline: Sequence[float]) -> tuple[float, ...]:
    """Return the pairwise ratios of subject to baseline."""
    return tuple(mine / theirs for mine, theirs in zip(subject, baseline, strict=True))
