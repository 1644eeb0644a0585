"""Pairwise averaging: each round, members are matched in pairs and each pair takes its mean."""

from __future__ import annotations

import random

from benchmarks.mixing.lockstep import Member, Model, Vector, unpack


class RandomMatching(Member):
    """Averaging over a random perfect matching that all members draw identically each round.

    If n is odd, one member sits out. The member with the lower index sends its values, and the reply carries
    the partner's. If the request is lost, neither changes. If the reply is lost, only one changes and the
    mean drifts; no number of further messages can prevent that.
    """

    requests = Model

    def begin(self, round_number: int) -> None:
        super().begin(round_number)
        self._theirs: Vector | None = None
        order = list(range(self.context.members))
        random.Random(f"{self.context.seed}/matching/{round_number}").shuffle(order)
        place = order.index(self.context.index) ^ 1
        self._partner = order[place] if place < len(order) else self.context.index

    async def communicate(self) -> None:
        if self.context.index < self._partner:
            offer = Model(round=self.round, values=self.context.pack(self.values))
            if reply := await self.context.call(self._partner, offer, Model):
                self._theirs = unpack(reply.values)

    async def answer(self, sender: int, request: Model) -> Model:
        self.check_round(request.round)
        self._theirs = unpack(request.values)
        return Model(round=self.round, values=self.context.pack(self.values))

    def end(self) -> None:
        """Take the mean. Addition commutes, so both partners get bit-identical values."""
        if self._theirs is not None:
            self.values = (self.values + self._theirs) / 2
