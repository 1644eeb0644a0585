"""Whose turn it is to be sent chunks, where the line does not carry all who ask at once.

Owns how many turns there are at a time, and their order. Never sends a byte.

A line shared by too many brings none of them a chunk in time, and all that it carried was for nothing. So there are as
many turns at once as get through: one more after each whose chunks were quick, one fewer after each that was slow,
unless another was quick meanwhile: then it was the reader, and not the line. Of those who wait, first comes whoever has
the fewest turns now, then whoever has had the least time. So who reads slowly, or asks for much at once, waits behind
the others.
"""

from __future__ import annotations

import math
from collections import Counter

import trio

from gossamer.p2p.transport import PeerId

AT_ONCE_FIRST, AT_ONCE_MAX = 2, 32
QUICK_S, SLOW_S = 2.0, 10.0
"""Of a chunk of 1 MiB, as far as the credit of its reader tells: an eighth may still be on its way."""
TURN_S = 2.0
"""How long a reader's next chunk may follow in the same turn."""
PLACE_S = 25.0
"""After so long a place goes to somebody else, though its chunk goes on."""
AHEAD_S = 30.0
"""By so much less time than others a peer may have had, and no more: who comes late doesn't shut them out."""


class ServingTurns:
    """The turns on one line of a server."""

    def __init__(self) -> None:
        self._at_once = AT_ONCE_FIRST
        self._under_way: list[Turn] = []
        self._waiting: list[Turn] = []
        self._spent_s: dict[PeerId, float] = {}
        """How much time a peer's turns have taken, from where it began to count."""
        self._level_s = 0.0
        """The same of whoever was let in last, or more."""
        self._quick_s = -math.inf
        """When a quick turn has ended last."""

    @property
    def wanted(self) -> bool:
        """Whether anybody waits."""
        return bool(self._waiting)

    def ask(self, turn: Turn) -> None:
        """Put ``turn`` in the queue; it may begin at once."""
        self._waiting.append(turn)
        self.let_in()

    def let_in(self) -> None:
        """Begin the turns that there are places for."""
        now_s = trio.current_time()
        for turn in [turn for turn in self._under_way if now_s - turn.began_s >= PLACE_S]:
            self._give_place_back(turn)
        while self._waiting and len(self._under_way) < self._at_once:
            served = Counter(turn.peer for turn in self._under_way)
            turn = min(self._waiting, key=lambda turn: (served[turn.peer], self._time_of(turn.peer)))
            self._level_s = max(self._level_s, self._time_of(turn.peer))
            self._waiting.remove(turn)
            self._under_way.append(turn)
            turn.begin(now_s)

    def end(self, turn: Turn) -> None:
        """It is over, or nobody waits for it any more."""
        if turn in self._waiting:
            self._waiting.remove(turn)
        elif turn in self._under_way:
            self._give_place_back(turn)
            self.let_in()

    def _give_place_back(self, turn: Turn) -> None:
        now_s = trio.current_time()
        taken_s = now_s - turn.began_s
        if turn.chunks_sent and taken_s < QUICK_S * turn.chunks_sent:
            self._quick_s = now_s
            if self._waiting:
                self._at_once = min(self._at_once + 1, AT_ONCE_MAX)
        elif taken_s >= SLOW_S and self._quick_s < turn.began_s:
            self._at_once = max(self._at_once - 1, 1)
        self._under_way.remove(turn)
        self._spent_s[turn.peer] = self._time_of(turn.peer) + taken_s
        floor_s = self._level_s - AHEAD_S
        self._spent_s = {peer: spent_s for peer, spent_s in self._spent_s.items() if spent_s > floor_s}

    def _time_of(self, peer: PeerId) -> float:
        return max(self._spent_s.get(peer, 0.0), self._level_s - AHEAD_S)


class Turn:
    """The turns of one stream, one after the other; ``with`` ends the last."""

    def __init__(self, turns: ServingTurns, peer: PeerId) -> None:
        self.peer = peer
        self.began_s = 0.0
        self.chunks_sent = 0
        self.turns = turns
        self._begun = trio.Event()

    @property
    def begun(self) -> bool:
        """Whether chunks may be sent now."""
        return self._begun.is_set()

    @property
    def goes_on(self) -> bool:
        """Whether another chunk may follow in this turn."""
        return trio.current_time() - self.began_s < TURN_S

    def begin(self, now_s: float) -> None:
        """It is this one's turn."""
        self.began_s = now_s
        self.chunks_sent = 0
        self._begun.set()

    async def wait_begun(self, timeout_s: float) -> bool:
        """Whether the turn has come within that time."""
        with trio.move_on_after(timeout_s):
            await self._begun.wait()
        self.turns.let_in()  # A place may be free because of the time that has passed.
        return self.begun

    def end(self) -> None:
        """Let others come."""
        self._begun = trio.Event()
        self.turns.end(self)

    def __enter__(self) -> Turn:
        return self

    def __exit__(self, *_: object) -> None:
        self.end()
