"""Algorithms in which each member pulls values from its peers and averages them with its own.

``GraphGossip`` computes ``x <- W x`` for a graph's mixing matrix W (Boyd, Ghosh, Prabhakar, Shah 2006). On
``one-peer-exponential`` this is one-peer exponential averaging (Ying et al., arXiv 2110.13363), which is
exact after log2 n rounds if n is a power of two. ``RandomPull`` is Gossamer's fragment exchange, in lockstep
and without mixing rules.
"""

from __future__ import annotations

import abc
from collections.abc import Mapping, Sequence

import trio

from benchmarks.mixing.lockstep import Member, MemberContext, MixingMessage, Model, Vector, mean_with, unpack
from benchmarks.mixing.matrices import Weights, mixing_row
from gossamer.netsim.world.topology import Topology


class Want(MixingMessage, frozen=True, kw_only=True):
    """A request for a member's values in a round."""

    round: int


class Puller(Member):
    """A member that pulls from each round's ``sources`` and mixes the replies."""

    requests = Want

    def begin(self, round_number: int) -> None:
        super().begin(round_number)
        self._received: dict[int, Vector] = {}

    async def communicate(self) -> None:
        async with trio.open_nursery() as nursery:
            for other in self.sources():
                nursery.start_soon(self._pull, other)

    async def answer(self, sender: int, request: Want) -> Model:
        self.check_round(request.round)
        return Model(round=self.round, values=self.context.pack(self.values))

    def end(self) -> None:
        self.values = self.mix(self._received)

    @abc.abstractmethod
    def sources(self) -> Sequence[int]:
        """Return the members to pull from in this round."""

    @abc.abstractmethod
    def mix(self, received: Mapping[int, Vector]) -> Vector:
        """Combine the local values with those received, keyed by sender. Some replies may be missing."""

    async def _pull(self, other: int) -> None:
        if model := await self.context.call(other, Want(round=self.round), Model):
            self._received[other] = unpack(model.values)


class GraphGossip(Puller):
    """Weighted averaging with graph neighbours. The weight of a missing reply goes to the local values."""

    def __init__(self, seat: MemberContext, values: Vector, *, topology: Topology, weights: Weights) -> None:
        super().__init__(seat, values)
        self._topology = topology
        self._weights: Weights = weights

    def sources(self) -> Sequence[int]:
        return self._topology.at(self.round).neighbours(self.context.index)

    def mix(self, received: Mapping[int, Vector]) -> Vector:
        row = mixing_row(self._topology, self.context.index, self._weights, self.round)
        return self.values + sum(row[other] * (received[other] - self.values) for other in sorted(received))


class RandomPull(Puller):
    """Averaging with ``s`` members sampled each round. Missing replies are left out of the mean."""

    def __init__(self, seat: MemberContext, values: Vector, *, s: int) -> None:
        super().__init__(seat, values)
        self._s = s

    def sources(self) -> Sequence[int]:
        return self.context.rng.sample(self.context.others, self._s)

    def mix(self, received: Mapping[int, Vector]) -> Vector:
        return mean_with(self.values, received)
