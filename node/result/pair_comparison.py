"""Compares two models on the same sentence pairs. No I/O."""

import math
from collections.abc import Sequence

import msgspec

from gossamer.node.status import Verdict

_Z = 1.95996
"""The 97.5% quantile of the normal distribution."""


class PairComparison(msgspec.Struct, frozen=True, kw_only=True):
    count: int
    right: int
    """The pairs that the second model gets right."""
    gained: int | None = None
    """Those that only the second model gets right. None if there is no first model."""
    lost: int = 0

    @classmethod
    def of(cls, before: Sequence[bool], after: Sequence[bool]) -> PairComparison:
        """``before`` may be empty."""
        if not before:
            return cls(count=len(after), right=sum(after))
        changes = [new - old for old, new in zip(before, after, strict=True)]
        return cls(count=len(after), right=sum(after), gained=changes.count(1), lost=changes.count(-1))

    @property
    def after(self) -> float:
        return self.right / self.count

    @property
    def before(self) -> float | None:
        return None if self.gained is None else (self.right - self.gained + self.lost) / self.count

    @property
    def change(self) -> float | None:
        return None if self.gained is None else (self.gained - self.lost) / self.count

    @property
    def interval(self) -> tuple[float, float]:
        """Wilson's 95% interval of ``after``."""
        count, square = self.count, _Z * _Z
        middle = self.right + square / 2
        half = _Z * math.sqrt(self.right * (count - self.right) / count + square / 4)
        return max(0.0, (middle - half) / (count + square)), min(1.0, (middle + half) / (count + square))

    @property
    def margin(self) -> float | None:
        """Half the 95% interval of ``change``, as in McNemar's test. Adding 2 makes it hold for few pairs too."""
        return None if self.gained is None else _Z * math.sqrt(self.gained + self.lost + 2) / self.count

    def may_be_memorized(self, seen: int) -> bool:
        """Whether having trained the right sentences of ``seen`` pairs can explain the gain."""
        return (self.change or 0) - (self.margin or 0) <= seen / self.count

    @property
    def verdict(self) -> Verdict:
        if self.change is None or self.margin is None:
            return "unmeasured"
        if abs(self.change) <= self.margin:
            return "unclear"
        return "improved" if self.change > 0 else "worse"
