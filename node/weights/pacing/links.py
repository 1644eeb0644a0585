"""Estimates the members' uplinks, and the traffic that a merge causes for this node."""

from collections.abc import Iterator

import trio

from gossamer.gossip.membership.messages import MergePace
from gossamer.gossip.membership.states import BEHIND
from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.gossip.merge.rules.blob_sizes import MergeShape, Precision
from gossamer.gossip.merge.rules.record import assistants_of
from gossamer.node.mode import Mode
from gossamer.node.node import Node
from gossamer.node.weights.pacing.intervals import (
    MergeTraffic,
)
from gossamer.node.weights.pacing.newcomers import Uplinks
from gossamer.p2p.transport import PeerId


class LinkEstimates:
    def __init__(self, node: Node[Mode], shape: MergeShape) -> None:
        self._node = node
        self._contact = node.contact
        self._shape = shape
        self.chain: MergeChain | None = None
        self.merge_s = 0.0
        """The duration of the last merge that this node shared with others."""
        self.slow_count = 0
        """The number of slow members at the last poll. They decline to own partitions if the run allows that."""

    def uplink(self) -> float | None:
        """Return the rate that merges may use, if it is known."""
        measured = self._node.blob_server.uplink_bytes_per_s() or self.traffic(
            len(self._contact.swarm.alive())
        ).rate_in(self.merge_s)
        uplink = min(filter(None, (measured, self._node.options.upload_bytes_per_s_max)), default=None)
        return uplink and uplink * self._node.options.uplink_share

    def uplinks(self, own: float | None) -> Uplinks:
        if not self._shape.rules.has_seeders:
            return Uplinks((), ())
        rates = {peer: float(pace.uplink_bytes_per_s or 0) for peer, pace in self.advertised_paces()}
        rates[self._contact.local] = own or 0.0
        voters = set(filter(self._contact.members.is_established, rates))
        return Uplinks(
            [rate for peer, rate in rates.items() if rate and peer in voters],
            [rate for peer, rate in rates.items() if peer not in voters],
            self._assistants(),
        )

    def _assistants(self) -> int:
        head = self.chain.head_record if self.chain else None
        return len(assistants_of(head.record)) if head else 0

    def advertised_paces(self) -> Iterator[tuple[PeerId, MergePace]]:
        """Yield the paces of the other live members, including those whose progress does not count."""
        for member in self._contact.members.members(trio.current_time()):
            if member.state == "alive" and member.heartbeat.pace and member.heartbeat.state != BEHIND:
                yield member.peer, member.heartbeat.pace

    def traffic(self, members: int, uplinks: Uplinks | None = None) -> MergeTraffic:
        """Return a voter's traffic as one of the real owners, and an even share for a newcomer without a vote."""
        if not self._contact.members.is_established(self._contact.local):
            return MergeTraffic.of(self._shape, members=members)
        seeded = uplinks.seeded_readers(self._shape) if uplinks else 0.0
        return MergeTraffic.of(
            self._shape, members=members, owners=self.owners(members), seeded_readers=seeded
        )

    def owners(self, members: int) -> int:
        """Return the number of members that may own partitions: the voters and their assistants."""
        voters = sum(map(self._contact.members.is_established, self._contact.swarm.alive()))
        return max(1, min(voters + self._assistants(), members) - self.slow_count)

    def closing_bytes(self, members: int) -> float:
        if not (self._contact.allowances and self._shape.closing):
            return 0.0
        return MergeTraffic.of(self._shape, members=members, precision=Precision.FINE).payload

    def spread_s(self) -> float:
        return self.uplinks(self.uplink()).spread_s(self._shape) if self._shape.rules.has_seeders else 0.0
