"""How a member computes its steps, and what the checks of its card have found. It does not import torch."""

from typing import Literal

import msgspec

from gossamer.common.formatting import pluralize

type StepPath = Literal["graphs", "compiled", "fused", "plain"]
PATHS: dict[StepPath, str] = {
    "graphs": "CUDA graphs",
    "compiled": "compiled layers",
    "fused": "fast paths",
    "plain": "plain layers",
}
"""From the fastest to the plainest."""


class CardReport(msgspec.Struct, frozen=True, kw_only=True):
    """The counts begin when the trainer starts."""

    paths: list[StepPath] = []
    """What a step uses, fastest first."""
    checks: int = 0
    """The micro-batches that were repeated."""
    against_plain: int = 0
    """How many of them also compared a graph with an ordinary pass."""
    unconfirmed: int = 0
    """The checks in which one pass differed, and no other did."""
    noise: float = 0.0
    """The largest relative difference between sound repeats, in any layer."""
    time_share: float = 0.0
    given_up: list[StepPath] = []
    """The paths on which this machine has computed wrong gradients, also before this start."""

    @property
    def text(self) -> str:
        parts = [", ".join(PATHS[each] for each in self.paths)]
        if self.checks:
            found = f"{self.unconfirmed:,} with one wrong pass" if self.unconfirmed else "all sound"
            parts.append(f"{pluralize(self.checks, 'check')}, {found}; repeats differ by {self.noise:.1%}")
        if self.given_up:
            parts.append(f"wrong gradients with {', '.join(PATHS[each] for each in self.given_up)}")
        return "  ".join(parts if self.checks else [*parts, "not checked yet"])
