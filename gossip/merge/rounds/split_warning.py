"""Notices connected members that stay on another branch, whatever keeps them there."""

from dataclasses import dataclass

import trio

from gossamer.common.formatting import duration
from gossamer.gossip.membership.swarm import Swarm
from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.gossip.merge.history.rivals import Rivals
from gossamer.gossip.merge.paxos.waiting import names_of
from gossamer.p2p.transport import PeerId

REPORTED_AFTER_S = 120.0
"""Fetching records takes less time, and so does combining the branches of a small model."""
WAY_OUT = (
    "save the model of the side with less work (gossamer export --out PATH), stop its nodes, and let them join"
    " anew: gossamer join 'INVITE' --home NEW_FOLDER"
)


@dataclass(slots=True)
class _Apart:
    head: bytes
    since_s: float


class SplitWarning:
    def __init__(self, swarm: Swarm, chain: MergeChain, rivals: Rivals) -> None:
        self._swarm = swarm
        self._chain = chain
        self._rivals = rivals
        self._apart: dict[PeerId, _Apart] = {}

    def heard(self, peer: PeerId, head: bytes) -> None:
        """A member that is only ahead starts anew each time, because its previous head has arrived by then."""
        if self._chain.holds(head):
            self._apart.pop(peer, None)
        else:
            self._current().setdefault(peer, _Apart(head, trio.current_time())).head = head

    def _current(self) -> dict[PeerId, _Apart]:
        if self._apart:
            connected = self._swarm.heads()
            self._apart = {
                peer: apart
                for peer, apart in self._apart.items()
                if peer in connected and not self._chain.holds(apart.head)
            }
        return self._apart

    @property
    def problem(self) -> str:
        apart_s = {peer: trio.current_time() - apart.since_s for peer, apart in self._current().items()}
        peers = [peer for peer, seconds in apart_s.items() if seconds > REPORTED_AFTER_S]
        if not peers or self._chain.head_record is None:
            return ""
        split = f"for {duration(max(apart_s.values()))}, this node has been on another branch than {names_of(peers)}"
        if self._rivals.members().isdisjoint(peers):
            return f"{split}, so the run has two models. To end that, {WAY_OUT}"
        return (
            f"{split}. One side downloads the other's model to combine them. If that takes"
            f" many times as long as joining did, {WAY_OUT}"
        )
