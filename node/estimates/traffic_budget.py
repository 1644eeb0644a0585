"""Spaces out merges so that a member stays within the run's traffic budget. No I/O.

A run may use the whole budget in any 30 days, however short it is. What the downloads leave is spread evenly over the
run, or over 30 days of a longer one. The interval follows from sizes and the run's length, so there is no counter to
store and the budget never runs out.
"""

from dataclasses import dataclass

from gossamer.node.estimates.member_needs import FP32_BYTES, Footprint, MemberNeeds
from gossamer.node.estimates.write_budget import DAY_S
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec

WINDOW_S = 30 * DAY_S
RESERVE_SHARE = 0.1
"""For gossip, for serving members that arrive, and for repairing branches."""
MERGES_SHARE_MIN = 0.05
"""Merges get this much even if the downloads leave less, because the run is useless without them."""
BASE_BYTES_PER_PARAMETER = 2
STREAMED_BYTES_PER_TOKEN = 5
"""Plain text needs about this much, and compressed files less."""


@dataclass(frozen=True, slots=True)
class TrafficBudget:
    """All amounts are for both directions together."""

    spec: RunSpec
    bytes_max: int
    once: int
    """The first download and the closing merge."""

    @classmethod
    def of(cls, spec: RunSpec, trained: int, parameters: int = 0) -> TrafficBudget | None:
        """Return None if the run has no budget. A spec lacks the ``parameters`` of its model until the run starts."""
        if not (bytes_max := spec.schedule.traffic_bytes_max):
            return None
        base = (parameters or spec.model.parameters) if isinstance(spec.model, HuggingFaceSpec) else 0
        needs = MemberNeeds.of(spec, Footprint(trained=trained), BASE_BYTES_PER_PARAMETER * base)
        return cls(spec, bytes_max, needs.download + FP32_BYTES * trained)

    def downloads(self, steps: float) -> float:
        """Return what a member needs apart from its usual merges, if it takes ``steps``."""
        streams = [(source, share) for source, share in self.spec.shared_sources if source.streamed]
        read = STREAMED_BYTES_PER_TOKEN * steps * self.spec.step_tokens if streams else 0.0
        return self.once + sum(min(source.size_bytes, share * read) for source, share in streams)

    def left(self, run_s: float, steps_per_s: float) -> float:
        """Return what the downloads and the reserve leave in 30 days of the run. It may be negative."""
        return (1 - RESERVE_SHARE) * self.bytes_max - self.downloads(steps_per_s * min(run_s, WINDOW_S))

    def merge_bytes_per_s(self, run_s: float, steps_per_s: float) -> float:
        """A change of plan does not renew the budget."""
        for_merges = max(self.left(run_s, steps_per_s), MERGES_SHARE_MIN * self.bytes_max)
        return for_merges * max(self.spec.share_left / run_s, 1 / WINDOW_S)
