"""How the uplinks of newcomers without a vote affect the pace (see ``gossip.merge.transfer.seeding``). It does no I/O.

The voters commit a merge without them, so a call that came right afterwards would find none of them ready.
"""

import math
import statistics
from collections.abc import Sequence

from msgspec import Struct

from gossamer.gossip.merge.rules.blob_sizes import MergeShape
from gossamer.gossip.merge.transfer.seeding import is_seeded

SEEDED_UPLOADS = 2.0
"""With seeders, the owners upload an update this many times, and so does a seeder before its copies double."""


class Uplinks(Struct, frozen=True):
    """The rates in bytes per second that the live members allow for merges. Only a newcomer's may be 0, for unknown."""

    voters: Sequence[float]
    newcomers: Sequence[float]
    assistants: int = 0
    """The newcomers that have summed a part of the last merge."""

    @property
    def _typical(self) -> float:
        """A median, so that one voter cannot delay merges by understating its uplink."""
        return statistics.median_high(self.voters)

    def can_seed(self, rate: float) -> bool:
        """Return whether newcomers with this uplink are faster than the voters alone."""
        return not rate or rate * len(self.newcomers) > SEEDED_UPLOADS * sum(self.voters)

    def seeded_readers(self, shape: MergeShape) -> float:
        """Return the number of members that get an update from a seeder."""
        readers = len(self.newcomers) - self.assistants
        has_seeders = is_seeded(
            shape, shape.merge_bytes, owners=len(self.voters) + self.assistants, readers=readers
        )
        return max(0.0, readers - SEEDED_UPLOADS) if has_seeders and self._seeder_rates() else 0.0

    def _seeder_rates(self) -> list[float]:
        return [rate or self._typical for rate in self.newcomers if self.can_seed(rate)]

    def spread_s(self, shape: MergeShape) -> float:
        """Return how long the newcomers need to get an update. At most, the owners send every copy."""
        if not (self.voters and self.newcomers):
            return 0.0
        total = len(self.newcomers) * shape.merge_bytes
        direct_s = total / (sum(self.voters) + self.assistants * self._typical)
        if not self.seeded_readers(shape):
            return direct_s
        from_owners_s = SEEDED_UPLOADS * shape.merge_bytes / sum(self.voters)
        rates = self._seeder_rates()
        doubling_s = SEEDED_UPLOADS * shape.merge_bytes / statistics.median_high(rates)
        passing_s = max(total / sum(rates), doubling_s * math.log2(len(self.newcomers)))
        return min(direct_s, from_owners_s + passing_s)

    def cycle_s(self, shape: MergeShape) -> float:
        """Return ``spread_s`` plus the time for a newcomer's next input, if its uplink is like the voters'."""
        copies = min(shape.rules.replicas, len(self.voters) + self.assistants)
        return self.spread_s(shape) + copies * shape.merge_bytes / self._typical
