"""Decides whether this member has a seat. Without one it takes no steps, because they could not count.

The handshake alone cannot keep a swarm within its size: a crowd arrives at different members at once, former members
may always connect, and paused ones resume. So each member that has just taken a seat counts the others, and gives it up
if they fill the swarm. The members that wait then take the free seats in an order on which they agree.

A member that has kept its seat for ``TRIAL_S`` never gives it up, so made-up members cannot displace one that works.
"""

import structlog
import trio

from gossamer.gossip.membership.members import HEARTBEAT_S_MAX, Member
from gossamer.gossip.membership.states import SEATLESS, is_paused
from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.node.mode import Mode
from gossamer.node.node import Node
from gossamer.node.peers.contact import capacity_of
from gossamer.p2p.transport import PeerId

TICK_S = 2.0
TRIAL_S = 3 * HEARTBEAT_S_MAX
"""Within this time, a member has seen all that took a seat before it or at the same moment."""
QUEUEING_S = 10.0
"""A member that has given up its seat waits this long for the others that do the same."""

log = structlog.get_logger()


class Seats:
    """Sets the node's ``lacks_seat``."""

    def __init__(self, node: Node[Mode], chain: MergeChain) -> None:
        self._node = node
        self._contact = node.contact
        self._chain = chain
        self._capacity = capacity_of(node.spec, node.contact.limits)
        self._changed_s = trio.current_time()
        """When this node last took a seat, gave it up, or came back to the swarm."""
        self._updated_s = node.runtime.wall_time_s()
        self._was_refused = False

    @property
    def problem(self) -> str:
        if not self._node.lacks_seat or self._node.pause.is_active:
            return ""
        return (
            f"the swarm has reached its limit of {self._capacity} members, so this node has no seat and does not train."
            " Leave it running, and it takes the next free seat. To look for another swarm: gossamer swarms"
        )

    async def run(self) -> None:
        while self._node.options.trains:
            self._update()
            await trio.sleep(TICK_S)

    def _update(self) -> None:
        node, now_s, wall_s = self._node, trio.current_time(), self._node.runtime.wall_time_s()
        others = [
            each
            for each in self._contact.members.members(now_s)
            if each.state in ("alive", "suspect") and not self._contact.reputation.is_expelled(each.peer)
        ]
        has_slept, self._updated_s = wall_s > self._updated_s + HEARTBEAT_S_MAX, wall_s
        if has_slept or node.pause.is_active or not others:
            self._changed_s = now_s
        lacks_seat = not self._contact.stewardship.is_steward and self._is_full(others)
        if lacks_seat != node.lacks_seat:
            node.lacks_seat, self._changed_s = lacks_seat, now_s
            node.publish_heartbeat()
            if problem := self.problem:
                log.warning("problem", text=problem)
            elif not lacks_seat:
                log.info("took a free seat", brief=True)

    def _is_full(self, others: list[Member]) -> bool:
        """A suspect member keeps its seat, but is no reason to give one up."""
        seated = [each for each in others if not is_paused(each.heartbeat)]
        alive = sum(each.state == "alive" for each in seated)
        # Members that were refused may accept each other.
        self._was_refused = self._contact.connections.awaits_room or (self._was_refused and not alive)
        if self._was_refused:
            return True
        since_s = trio.current_time() - self._changed_s
        if not self._node.lacks_seat:
            return since_s < TRIAL_S and alive >= self._capacity
        own = self._rank(self._contact.local)
        ahead = sum(each.heartbeat.state == SEATLESS and self._rank(each.peer) < own for each in others)
        return (bool(others) and since_s < QUEUEING_S) or len(seated) + ahead >= self._capacity

    def _rank(self, peer: PeerId) -> tuple[bool, PeerId]:
        """Voters come first."""
        return peer not in self._chain.current_round.members, peer
