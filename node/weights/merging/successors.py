"""Finds out whether the members that remain can go on from the last merge of a node that stops.

A member that has signed a record holds its results. A sole voter signs alone, so the others are asked for the results'
manifests instead.
"""

from collections import defaultdict

import trio

from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.gossip.merge.history.rivals import Rivals
from gossamer.gossip.merge.messages import MergeRecord
from gossamer.node.mode import Mode
from gossamer.node.node import Node
from gossamer.p2p.transport import PeerId

POLL_S = 0.5
ASKED_MAX = 8


class Successors:
    def __init__(self, node: Node[Mode], chain: MergeChain, rivals: Rivals) -> None:
        self._contact = node.contact
        self._fetcher = node.fetcher
        self._rivals = rivals
        self._last = chain.head_record
        self._held: defaultdict[PeerId, int] = defaultdict(int)
        """How many of the merged partitions each member is known to hold."""

    def are_waiting(self) -> bool:
        """Return whether members remain, and none of them is known to hold the last merge or a later one."""
        return self._last is not None and bool(self._heights()) and not self.are_served()

    def are_served(self) -> bool:
        """Return whether a member that remains is known to hold the last merge or a later one."""
        if self._last is None:
            return False
        record, signers = self._last.record, {each.peer for each in self._last.acknowledgements}
        return any(
            peer in signers or height > record.height or self._held[peer] == len(record.moved)
            for peer, height in self._heights().items()
        )

    async def wait_served(self) -> None:
        """The caller must bound the wait."""
        while self._last is not None and self.are_waiting():
            heights = self._heights()
            async with trio.open_nursery() as nursery:
                for peer in sorted(heights, key=heights.__getitem__, reverse=True)[:ASKED_MAX]:
                    nursery.start_soon(self._ask, peer, self._last.record, nursery.cancel_scope)
                await trio.sleep(POLL_S)

    async def _ask(self, peer: PeerId, record: MergeRecord, asking: trio.CancelScope) -> None:
        for partition in record.moved[self._held[peer] :]:
            if not await self._fetcher.is_held_by(peer, record.results[partition]):
                return
            self._held[peer] += 1
        asking.cancel()

    def _heights(self) -> dict[PeerId, int]:
        """Return the height of each live member that is not on a branch of its own."""
        rivals, reputation = self._rivals.members(), self._contact.reputation
        return {
            member.peer: member.heartbeat.head_height
            for member in self._contact.members.members(trio.current_time())
            if member.state == "alive"
            and member.peer not in rivals
            and not reputation.is_blocked(member.peer)
        }
