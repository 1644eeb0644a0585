"""The choice of exchange partners: random members, or the faster of two random members.

Picking the faster of two keeps all members mixing with each other, including slow ones, and still sends most
traffic over the faster links (the power of two choices, Mitzenmacher 2001).
"""

import random
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from itertools import islice

from gossamer.p2p.transport import PeerId
from gossamer.training.spec.sections import PartnerChoice

PEERS_REMEMBERED = 1024
DECAY = 0.7
"""Decay of the moving average of pull times. Link speeds change."""


class Partners:
    def __init__(
        self,
        choice: PartnerChoice,
        *,
        rng: random.Random,
        members: Callable[[], list[PeerId]],
        may_mix_with: Callable[[PeerId], bool],
    ) -> None:
        self._choice = choice
        self._rng = rng
        self._members = members
        self.may_mix_with = may_mix_with
        self._took_s: OrderedDict[PeerId, float] = OrderedDict()

    def choose(self, count: int) -> list[PeerId]:
        """Return up to ``count`` distinct members. Only those drawn are checked, which matters in a large swarm."""
        drawn = filter(self.may_mix_with, in_random_order(self._members(), self._rng))
        if self._choice == "random":
            return list(islice(drawn, count))
        chosen: list[PeerId] = []
        while len(chosen) < count and (two := list(islice(drawn, 2))):
            # A peer of unknown speed wins, so that it gets measured.
            chosen.append(min(two, key=lambda peer: self._took_s.get(peer, 0.0)))
        return chosen

    def pulled(self, peer: PeerId, seconds: float) -> None:
        """Note the duration of a pull from ``peer``, whether or not it succeeded."""
        before = self._took_s.pop(peer, seconds)
        self._took_s[peer] = DECAY * before + (1 - DECAY) * seconds
        while len(self._took_s) > PEERS_REMEMBERED:
            self._took_s.popitem(last=False)


def in_random_order[T](items: Sequence[T], rng: random.Random) -> Iterator[T]:
    """Yield ``items`` in random order, with a lazy Fisher-Yates shuffle."""
    rest = list(items)
    while rest:
        index = rng.randrange(len(rest))
        rest[index], rest[-1] = rest[-1], rest[index]
        yield rest.pop()
