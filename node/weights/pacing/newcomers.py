"""How the uplinks of newcomers without a vote affect the pace (see ``gossip.merge.transfer.seeding``). It does no I/O.

The voters commit a merge without them, so a call that came right afterwards would find none of them ready.
"""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from dataclasses import dataclass

from gossamer.gossip.merge.rules.blob_sizes import MergeShape
from gossamer.gossip.merge.transfer.seeding import LOAD_FACTOR_MAX, is_seeded


@dataclass(frozen=True, slots=True)
class Uplinks:
    """The rates in bytes per second that the live members allow for merges. Only a newcomer's may be 0, for unknown."""

    voters: Sequence[float]
    newcomers: Sequence[float]

    @property
    def _typical(self) -> float:
        """A median, so that one voter cannot delay merges by understating its uplink."""
        return statistics.median_high(self.voters)

    def can_seed(self, rate: float) -> bool:
        """Return whether a seeder with this uplink and the most partitions is faster than the voters alone."""
        return not rate or rate * len(self.newcomers) > LOAD_FACTOR_MAX * sum(self.voters)

    def seeded_share(self, shape: MergeShape) -> float:
        """Return the share of the partitions that is expected to have a seeder."""
        if not is_seeded(shape, shape.merge_bytes, voters=len(self.voters), newcomers=len(self.newcomers)):
            return 0.0
        return min(1.0, LOAD_FACTOR_MAX * sum(map(self.can_seed, self.newcomers)) / len(self.newcomers))

    def spread_s(self, shape: MergeShape) -> float:
        """Return how long the newcomers need to get an update. Their reports cannot more than double it."""
        if not (self.voters and self.newcomers):
            return 0.0
        size, count, share = shape.merge_bytes, len(self.newcomers), self.seeded_share(shape)
        from_voters_s = (share + (1 - share) * count) * size / sum(self.voters)
        if not share:
            return from_voters_s
        seeders = [rate or self._typical for rate in self.newcomers if self.can_seed(rate)]
        return from_voters_s + share * count * size / min(len(seeders), len(shape.shards[0])) / min(seeders)

    def cycle_s(self, shape: MergeShape) -> float:
        """Return ``spread_s`` plus the time for a newcomer's next input, if its uplink is like the voters'."""
        copies = min(shape.rules.replicas, len(self.voters))
        return self.spread_s(shape) + copies * shape.merge_bytes / self._typical
