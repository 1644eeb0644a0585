"""Restores the vote of a member that stopped cleanly.

Other members may still hold its departure and leave it out of their quorums. If it simply voted again, two disjoint
quorums could decide two records. So it first asks every member that may rely on the departure to forget it. A member
confirms only at the same chain head, and only if it has accepted no record there that leaves the returning member out.

A failed attempt is undone by announcing the departure again, so the others never wait for a vote that cannot
come. After a timeout, members that stay unreachable are treated as crashed.
"""

import contextlib
import math
from collections.abc import Callable

import trio

from gossamer.common.errors import GossamerError
from gossamer.gossip.merge.context import MergeContext
from gossamer.gossip.merge.messages import REJOIN_PROTOCOL, Rejoin, VotingStatus, WrongParent
from gossamer.gossip.merge.paxos.waiting import rejoin_wait_text
from gossamer.p2p.transport import PeerId

POLL_S = 0.25
"""How often to check whether an attempt can succeed."""
RETRY_S = 2.0
ATTEMPT_TIMEOUT_S = 5.0
TIMEOUT_S_MAX = 90.0
"""The longest wait for confirmations, however long a run waits for crashed members."""
QUIET_SHARE = 1 / 3
"""The part of that wait in which a node may still be dialing the others."""


class Rejoiner:
    """Ends this node's departure, if it has one. ``announce()`` publishes a heartbeat and returns its status."""

    def __init__(
        self, context: MergeContext, *, announce: Callable[[], VotingStatus], timeout_s: float
    ) -> None:
        self._swarm = context.swarm
        self._chain = context.chain
        self._departures = context.departures
        self._announce = announce
        self._scope = trio.CancelScope()
        self.timeout_s = min(timeout_s, TIMEOUT_S_MAX)
        self.deadline_s = math.inf
        """When the node votes again without confirmations; infinite while it is not rejoining."""

    async def run(self) -> None:
        """Return once the node may vote or ``cancel`` was called."""
        with self._scope:
            self.deadline_s = trio.current_time() + self.timeout_s
            while self._departures.own is not None:
                if self._should_attempt():
                    await self._attempt()
                else:
                    await trio.sleep(POLL_S)
        self.deadline_s = math.inf

    @property
    def is_blocked(self) -> bool:
        return bool(self._wait_text())

    @property
    def waiting(self) -> str:
        """User-facing text on the wait. A healthy return has none, although finding the others takes a while."""
        awaited = self._departures.must_confirm(self._chain.current_round)
        is_early = self.deadline_s - trio.current_time() > (1 - QUIET_SHARE) * self.timeout_s
        return "" if is_early or awaited <= self._swarm.heads().keys() else self._wait_text()

    def _wait_text(self) -> str:
        left_s = self.deadline_s - trio.current_time()
        awaited = self._departures.must_confirm(self._chain.current_round)
        return rejoin_wait_text(awaited, waited_s=self.timeout_s - left_s, left_s=left_s)

    def cancel(self) -> None:
        """Give up, because the node is stopping again."""
        self._scope.cancel()

    def _is_overdue(self) -> bool:
        return trio.current_time() >= self.deadline_s

    def _should_attempt(self) -> bool:
        """Return whether the wait is over, or all members that must confirm are alive and none is ahead."""
        heads, alive = self._swarm.heads(), set(self._swarm.alive())
        return self._is_overdue() or all(
            peer in alive and peer in heads and self._chain.round_after(heads[peer]) is not None
            for peer in self._departures.must_confirm(self._chain.current_round)
        )

    async def _attempt(self) -> None:
        departures = self._departures
        announced, departures.announced = departures.announced, 0
        request = Rejoin(parent=self._chain.head, status=self._announce())
        confirmed: set[PeerId] = set()
        reachable = departures.must_confirm(self._chain.current_round) & set(self._swarm.alive())
        with trio.move_on_after(ATTEMPT_TIMEOUT_S):
            async with trio.open_nursery() as nursery:
                for peer in sorted(reachable):
                    nursery.start_soon(self._ask, peer, request, confirmed)
        if self._is_overdue() or departures.must_confirm(self._chain.current_round) <= confirmed:
            with contextlib.suppress(OSError):  # A node that cannot write this could not vote anyway.
                return await departures.end_departure()
        departures.announced = announced
        self._announce()
        await trio.sleep(RETRY_S)

    async def _ask(self, peer: PeerId, request: Rejoin, confirmed: set[PeerId]) -> None:
        try:
            await self._swarm.reach(peer)
            reply: VotingStatus | WrongParent = await self._swarm.call(
                peer, REJOIN_PROTOCOL, request, VotingStatus | WrongParent
            )
        except GossamerError:
            pass
        else:
            if isinstance(reply, VotingStatus):
                self._departures.note_rejoin(peer, reply)
                confirmed.add(peer)
