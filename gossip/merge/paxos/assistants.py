"""Which newcomers a proposer lets sum partitions, so that a few voters need not receive every input. It does no I/O.

Such an *assistant* has no vote, and the voters check its sums (``gossip.merge.defense.auditor``). If one fails, the
plan is repeated without any, and the proposer does without them for a multiple of the time that this has cost.
"""

import math
from collections.abc import Collection, Sequence

from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.common.size_policy import SEEDED_BYTES_MIN
from gossamer.gossip.merge.messages import Contribution
from gossamer.gossip.merge.rules.blob_sizes import MergeShape
from gossamer.gossip.merge.rules.record import MergeRound, input_bytes, possible_assistants, ranking
from gossamer.p2p.transport import PeerId

ASSISTANTS_MIN = 3
"""Fewer would spare the voters less than checking them costs."""
PAUSE_FACTOR = 10
"""Failing assistants thus waste at most a tenth of the time."""
WRONG_SUM_PAUSE_S = 3600.0
SUSPENSION_S = 6 * 3600.0
"""How long a newcomer that has failed is not asked again."""


def choose_assistants(
    round_: MergeRound, contributors: Sequence[Contribution], shape: MergeShape, suspended: Collection[PeerId]
) -> list[PeerId]:
    """Return as many as leave every voter a partition, sorted."""
    voters = [each for each in contributors if each.peer in round_.members]
    if input_bytes(contributors) < SEEDED_BYTES_MIN or not voters:
        return []
    able = possible_assistants(round_, contributors, shape.rules).difference(suspended)
    places = len(contributors[0].moved) * shape.rules.replicas - len(round_.members)
    chosen = ranking(round_.parent, able)[: max(0, places)]
    return sorted(chosen) if len(chosen) >= ASSISTANTS_MIN else []


class AssistantRecord:
    """What a proposer remembers of its assistants' failures."""

    def __init__(self) -> None:
        self._paused_until_s = -math.inf
        self._failed_s: dict[PeerId, float] = {}

    def suspended(self, now_s: float) -> frozenset[PeerId] | None:
        """Return the newcomers that may not assist, or None if none may."""
        if now_s < self._paused_until_s:
            return None
        return frozenset(peer for peer, at_s in self._failed_s.items() if now_s < at_s + SUSPENSION_S)

    def failed(self, peers: Collection[PeerId], *, wasted_s: float, has_lied: bool, now_s: float) -> None:
        self._paused_until_s = now_s + max(PAUSE_FACTOR * wasted_s, has_lied * WRONG_SUM_PAUSE_S)
        failures = [*self._failed_s.items(), *((peer, now_s) for peer in peers)]
        self._failed_s = dict(failures[-DEFAULT_LIMITS.members_max :])
