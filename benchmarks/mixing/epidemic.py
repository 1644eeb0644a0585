"""Epidemic Learning (de Vos et al., arXiv 2310.01972): push the local values to s peers and average what arrives.

In ``ELLocal`` each member samples its own targets, so in-degrees vary and the mean is not preserved. In
``ELOracle`` each round uses an s-regular graph, which preserves the mean.
"""

from __future__ import annotations

import abc
import functools
import random
from collections.abc import Sequence

import trio

from benchmarks.mixing.lockstep import Member, MemberContext, Model, Received, Vector, mean_with, unpack
from gossamer.netsim.world.topology import random_regular_graph


class Epidemic(Member):
    """A member that pushes to each round's ``targets``. Lost messages are simply left out of the average."""

    requests = Model

    def __init__(self, seat: MemberContext, values: Vector, *, s: int) -> None:
        super().__init__(seat, values)
        self._s = s

    def begin(self, round_number: int) -> None:
        super().begin(round_number)
        self._inbox: dict[int, Vector] = {}

    async def communicate(self) -> None:
        async with trio.open_nursery() as nursery:
            for other in self.targets():
                model = Model(round=self.round, values=self.context.pack(self.values))
                nursery.start_soon(self.context.call, other, model, Received)

    async def answer(self, sender: int, request: Model) -> Received:
        self.check_round(request.round)
        self._inbox[sender] = unpack(request.values)
        return Received()

    def end(self) -> None:
        self.values = mean_with(self.values, self._inbox)

    @abc.abstractmethod
    def targets(self) -> Sequence[int]:
        """Return the members to push to in this round."""


class ELLocal(Epidemic):
    """Epidemic Learning in which each member samples ``s`` targets independently."""

    def targets(self) -> Sequence[int]:
        return self.context.rng.sample(self.context.others, self._s)


class ELOracle(Epidemic):
    """Epidemic Learning on an ``s``-regular graph that is redrawn each round. s * n must be even."""

    def targets(self) -> Sequence[int]:
        return _oracle(self.context.seed, self.round, self._s, self.context.members)[self.context.index]


@functools.lru_cache(maxsize=2)
def _oracle(seed: int, round_number: int, s: int, members: int) -> list[list[int]]:
    """Return the adjacency lists that all members use in a round."""
    graph = random_regular_graph(s, members, random.Random(f"{seed}/oracle/{round_number}"))
    return [sorted(graph.adj[index]) for index in range(members)]
