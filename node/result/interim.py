"""When a long run measures its result on the way. No I/O."""

import msgspec

INTERVAL_S = 4 * 3600.0
"""The least training time between two measurements."""
TIME_SHARE = 0.02
CAUTION = 1.5
"""A measurement must fit into the share even if it takes this many times as long as expected."""


class Interim(msgspec.Struct, frozen=True, kw_only=True):
    """The latest of those measurements, and what all of them have cost."""

    weights: str = ""
    """The hash of its weights, hex."""
    step: int = 0
    trained_s: float = 0.0
    """This node's training time at the latest attempt."""
    spent_s: float = 0.0
    took_s: float = 0.0

    def is_due(self, trained_s: float, estimate_s: float) -> bool:
        cost_s = self.spent_s + CAUTION * max(estimate_s, self.took_s)
        return trained_s >= self.trained_s + INTERVAL_S and cost_s <= TIME_SHARE * trained_s
