"""What a member's own traffic limits allow if the swarm does not slow down for it. No I/O.

Such a member is slow, so it owns no partition. It receives the result of every merge, which it cannot avoid, and sends
only its contributions. A download limit therefore decides whether it can follow, and an upload limit how often it
contributes.
"""

import math
from collections import deque
from collections.abc import Sequence

from gossamer.common.formatting import format_decimal_bytes, rough_duration
from gossamer.gossip.merge.rules.blob_sizes import MergeShape
from gossamer.node.home.traffic_count import DAY_S, Allowance
from gossamer.node.weights.pacing.intervals import OVERHEAD_BYTES_PER_PEER

MERGES_TIMED = 8
CONTRIBUTED_SHARE_MIN = 0.25
"""If following uses up a limit on both directions, a member still contributes to about this share of the merges."""


class OwnLimits:
    def __init__(self, shape: MergeShape) -> None:
        self._shape = shape
        self._adopted: deque[tuple[float, int]] = deque(maxlen=MERGES_TIMED + 1)
        self._contributed_s: dict[int, float] = {}
        """By shard. A single time could select the same shard again and again."""
        self._rest_s = 0.0
        self.problem = ""

    def merged(self, height: int, now_s: float) -> None:
        self._adopted.append((now_s, height))

    def contributed(self, height: int, now_s: float) -> None:
        self._contributed_s[height % self._shape.rotation] = now_s

    def may_contribute(self, height: int, now_s: float) -> bool:
        last_s = self._contributed_s.get(height % self._shape.rotation, -math.inf)
        return now_s - last_s >= self._shape.rotation * self._rest_s

    def follow(
        self, allowances: Sequence[Allowance], *, members: int, interval_s: float, run_s: float | None
    ) -> None:
        """``interval_s`` is the swarm's shortest interval, and ``run_s`` the time until the run ends, if known."""
        interval_s = max(interval_s, self._measured_s())
        merges_per_s = 1 / interval_s if interval_s and members > 1 else 0.0
        overhead = merges_per_s * (members - 1) * OVERHEAD_BYTES_PER_PEER
        results = merges_per_s * self._shape.merge_bytes
        contribution = self._shape.rules.replicas * self._shape.merge_bytes
        self._rest_s, self.problem = 0.0, ""
        for allowance in allowances:
            limit, horizon_s = allowance.limit, min(allowance.seconds, math.inf if run_s is None else run_s)
            followed = limit.counts_received * (results + overhead) + limit.counts_sent * overhead
            if limit.counts_sent:
                spare = max(allowance.left - followed * horizon_s, contribution)
                least = limit.counts_received * CONTRIBUTED_SHARE_MIN * results * horizon_s
                self._rest_s = max(self._rest_s, horizon_s * contribution / max(spare, least))
            if self._measured_s() and followed * horizon_s > allowance.left:
                self.problem = _cannot_follow(allowance, followed)

    def _measured_s(self) -> float:
        """Return the mean time between the last merges, or 0 until there were enough of them."""
        if len(self._adopted) <= MERGES_TIMED:
            return 0.0
        (first_s, first), (last_s, last) = self._adopted[0], self._adopted[-1]
        return (last_s - first_s) / max(1, last - first)


def _cannot_follow(allowance: Allowance, bytes_per_s: float) -> str:
    return (
        f"this node cannot follow the run within its traffic limit: following the merges takes"
        f" {format_decimal_bytes(bytes_per_s * DAY_S)} a day, so it will disconnect within"
        f" {rough_duration(allowance.left / bytes_per_s)}, until {allowance.renewal}."
        f" Raise {allowance.limit.setting} in config.toml"
    )
