"""Tracks the members that are on other branches, and whether this node should hold back its merges for them."""

from collections.abc import Collection
from dataclasses import dataclass

import trio

from gossamer.gossip.membership.swarm import Swarm
from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.gossip.merge.messages import BranchHead, Combination
from gossamer.gossip.merge.rules.blob_sizes import MergeShape
from gossamer.gossip.merge.rules.combination import combined_point, refuses
from gossamer.gossip.merge.rules.fork_choice import contains
from gossamer.gossip.merge.timeouts import ABSENT_PERIODS
from gossamer.gossip.notifier import ChangeNotifier
from gossamer.p2p.transport import PeerId

HOLD_S, HOLD_BYTES_PER_S = 120.0, 1 << 16
"""A merge is held back for at most this time, plus that of sending the weights at this rate."""
LONG_HOLD_FACTOR = 8
"""A side that is known to combine the branches gets more time, or a slow one would always be too late."""


@dataclass(frozen=True, slots=True)
class _Rival:
    head: BranchHead
    decides: bool
    """True if its side combines the branches."""
    is_undone: bool
    """True if a steward's rollback has undone its work."""


class Rivals:
    """A member is a *rival* if its branch is to be combined with this node's."""

    def __init__(self, swarm: Swarm, chain: MergeChain, shape: MergeShape) -> None:
        self._swarm = swarm
        self._chain = chain
        self._rules = shape.rules
        self._hold_s = HOLD_S + sum(shape.states or shape.weights) / HOLD_BYTES_PER_S
        self._rivals: dict[PeerId, _Rival] = {}
        self._held = b"", 0.0
        """The head at which a merge was last held back, and since when."""
        self._ending_s: float | None = None
        """Since when a rival branch has been about to end the run."""
        self.is_fetching = False
        """True while this node fetches a branch that it will probably move to, or defer to."""
        self.found = ChangeNotifier()

    def note_rivals(
        self, peers: Collection[PeerId], head: BranchHead, *, decides: bool, is_undone: bool
    ) -> None:
        self._rivals = self._current() | dict.fromkeys(peers, _Rival(head, decides, is_undone))
        self.found.notify()

    def is_undone(self, head: BranchHead) -> bool:
        return any(rival.is_undone for rival in self._rivals.values() if rival.head == head)

    def is_settled(self, head: BranchHead) -> bool:
        """Return whether this node's branch contains ``head``, or has refused it."""
        if contains(self._chain.current_round.head, head):
            return True
        return self._rules.distrusts_branches and refuses(self._chain.records(), head.record, self._rules)

    def _current(self) -> dict[PeerId, _Rival]:
        """Forget the members that have left or come over, and those whose branch has been combined."""
        self._rivals = {
            peer: rival
            for peer, rival in self._rivals.items()
            if self._is_still_apart(peer) and not self.is_settled(rival.head)
        }
        return self._rivals

    def _is_still_apart(self, peer: PeerId) -> bool:
        """A late heartbeat must not end the wait for a rival, because one more merge makes its combination outdated."""
        member = self._swarm.members.get(peer, trio.current_time())
        if member is None or member.state == "left" or self._swarm.reputation.is_blocked(peer):
            return False
        is_absent = member.overdue and member.unheard_s > ABSENT_PERIODS * self._rules.period_s
        return not is_absent and self._chain.get(member.heartbeat.head) is None

    def members(self) -> frozenset[PeerId]:
        return frozenset(self._current())

    def deferred_to(self) -> set[PeerId]:
        """Return the members that are expected to combine this node's branch with theirs."""
        return {peer for peer, rival in self._current().items() if rival.decides}

    def to_combine(self) -> list[tuple[BranchHead, list[PeerId]]]:
        """Return the branches that this node's side should combine with its own, and their followers."""
        if self.deferred_to():
            return []
        branches: dict[bytes, tuple[BranchHead, list[PeerId]]] = {}
        for peer in sorted(self._rivals.keys() & self._swarm.heads().keys()):
            rival = self._rivals[peer]
            branches.setdefault(rival.head.record, (rival.head, []))[1].append(peer)
        # A later head of the same branch makes the earlier ones unnecessary.
        return sorted(branches.values(), key=lambda branch: -branch[0].height)

    def end_the_run(self) -> bool:
        """Return whether the combination with a rival's final merge will end the run here too, for a bounded time.

        A stranger's word is not enough, because a forged end would keep this node from training.
        """
        own, rules = self._chain.current_round.head, self._rules
        combinations = (Combination(branch=rival.head, kept="both") for rival in self._current().values())
        if rules.distrusts_branches or not any(
            rules.is_last_point(combined_point(own, each, rules)) for each in combinations
        ):
            self._ending_s = None
            return False
        if self._ending_s is None:
            self._ending_s = trio.current_time()
        return trio.current_time() < self._ending_s + LONG_HOLD_FACTOR * self._hold_s

    def holds_back(self) -> bool:
        """Return whether a merge that is due should wait. Healing might never end if both branches kept growing."""
        if not (self.is_fetching or self.deferred_to()):
            return False
        if self._held[0] != self._chain.head:
            self._held = self._chain.head, trio.current_time()
        hold_s = self._hold_s * (LONG_HOLD_FACTOR if self.deferred_to() else 1)
        return trio.current_time() < self._held[1] + hold_s
