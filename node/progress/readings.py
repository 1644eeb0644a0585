"""What members report about their place in the data. No I/O."""

from collections.abc import Sequence
from typing import NamedTuple

from gossamer.gossip.membership.messages import DataClaim
from gossamer.p2p.transport import PeerId


class Reading(NamedTuple):
    """One member's report about its data."""

    peer: PeerId
    claim: DataClaim
    steps_per_s: float
    age_s: float = 0.0


def sequences_read(claims: Sequence[DataClaim]) -> int:
    """Return the sequences that the holders of one data set have read together."""
    # The positions miss sequences that two members read, and the sum misses forgotten members.
    return max(sum(claim.read for claim in claims), *(sum(claim.positions) for claim in claims))
