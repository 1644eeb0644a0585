"""Decides when an outlier counts against a member, in runs that merge every few steps. It does no I/O.

A pseudo-gradient of a few steps is noisy, so an honest one is now and then left out as an outlier. Over thousands
of merges, a penalty for each would get its author banned. Only a streak of them is penalized.
"""

from collections import Counter
from collections.abc import Iterable

from gossamer.common.limits import DEFAULT_LIMITS

BY_CHANCE = frozenset({"opposed", "norm", "variance"})
"""The rejections that an honest contribution can get."""
FORGIVEN_ROUNDS = 2
"""For each shard, because the same unlucky steps are in all of them."""


class OutlierStreaks:
    def __init__(self, rotation: int = 1) -> None:
        self._forgiven = FORGIVEN_ROUNDS * rotation
        self._rounds: Counter[str] = Counter()
        """For each member, the decided rounds in which this node has rejected it since it was last included."""
        self._rejected: set[str] = set()

    def offence(self, peer: str, code: str) -> str:
        """Record the rejection of ``peer`` in the current round, and return the offence to count against it."""
        if code not in BY_CHANCE:
            return code
        self._rejected.add(peer)
        return code if self._rounds[peer] >= self._forgiven else "unusual"

    def decided(self, contributors: Iterable[str]) -> None:
        if len(self._rounds) > DEFAULT_LIMITS.members_max:
            self._rounds.clear()
        self._rounds.update(self._rejected)
        self._rejected.clear()
        for peer in contributors:
            self._rounds.pop(peer, None)
