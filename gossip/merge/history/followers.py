"""Counts the members that are on a branch, by the heads in their heartbeats.

Every recipe uses the counts to trust records that cannot be proven. Before recipe 5, they also decide which side of a
fork acts. Two members may count differently, so both sides may then act, or neither.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.gossip.merge.messages import CommittedRecord
from gossamer.gossip.merge.rules.blob_sizes import MergeRules
from gossamer.gossip.merge.rules.fork_choice import contains, leads_first
from gossamer.gossip.merge.rules.record import MergeRound, record_hash
from gossamer.gossip.merge.rules.validation import has_majority
from gossamer.p2p.transport import PeerId

Branch = list[CommittedRecord]
Heads = Mapping[PeerId, bytes]


def followers_of(branch: Branch, heads: Heads) -> list[PeerId]:
    digests = {record_hash(committed.record) for committed in branch}
    return [peer for peer, head in heads.items() if head in digests]


class Followers:
    """``abstaining()`` returns the members whose heads count neither for nor against a branch, and
    ``former_voters()`` those that a minority has left out of this node's branch.
    """

    def __init__(
        self,
        chain: MergeChain,
        rules: MergeRules,
        *,
        local: PeerId,
        abstaining: Callable[[], Collection[PeerId]],
        former_voters: Callable[[], Collection[PeerId]],
    ) -> None:
        self._chain = chain
        self._rules = rules
        self._local = local
        self._abstaining = abstaining
        self._former_voters = former_voters

    def vouch_for(self, peer: PeerId, branch: Branch, heads: Heads) -> bool:
        """Return whether more members are on ``branch`` than on this node's chain (for a newcomer: on any other)."""
        heads = self._with_say(heads, branch) | {peer: heads[peer]}
        followers = len(followers_of(branch, heads))
        if self._chain.current_round.is_genesis:
            return 2 * followers > sum(head != self._chain.head for head in heads.values())
        return followers > len(self._own_followers(heads))

    def others_lead(self, heads: Heads) -> int:
        """Return how many more of the other members have a head that this node lacks than are on its chain."""
        heads = self._with_say(heads)
        return sum(not self._chain.holds(head) for head in heads.values()) - len(self._own_followers(heads))

    def _own_followers(self, heads: Heads) -> dict[PeerId, CommittedRecord]:
        return {peer: committed for peer, head in heads.items() if (committed := self._chain.get(head))}

    def _with_say(self, heads: Heads, branch: Branch | None = None) -> dict[PeerId, bytes]:
        """Leave out members that abstain, and newcomers, a crowd of which could vouch for a forgery.

        The voters at the fork count, because each side of a network partition has since removed the other.
        """
        abstaining = self._abstaining()
        voters = self._chain.current_round.members
        present = {peer: head for peer, head in heads.items() if peer not in abstaining}
        if not self._rules.earns_vote or voters.isdisjoint(present):
            return present
        voters = voters.union(self._former_voters())
        if branch and (at_fork := self._chain.round_after(branch[0].record.parent)):
            voters |= at_fork.members
        return {peer: head for peer, head in present.items() if peer in voters}

    # --- before recipe 5 --------------------------------------------------------------------------------------

    def are_stronger(self, followers: Collection[PeerId], theirs: MergeRound, heads: Heads) -> bool:
        """Return whether the ``followers`` of a rival branch combine it with this node's, as the larger side.

        A side without a voter would have to wait for timeouts, and may have no data to evaluate with.
        """
        ours = self._chain.current_round
        # A member at a common ancestor is on neither side.
        own_side = [self._local] + [
            peer
            for peer, committed in self._own_followers(heads).items()
            if not contains(theirs.head, MergeRound.after(committed.record).head, self._rules)
        ]
        own = not ours.members.isdisjoint(own_side), len(own_side)
        other = not theirs.members.isdisjoint(followers), len(followers)
        return other > own if other != own else leads_first(theirs.work, ours.work)

    def should_yield(self, branch: Branch, heads: Heads) -> bool:
        """Return whether this node gives up its own branch for one that ranks lower, but has more members."""
        own = self._chain.records()
        if not own:
            return False  # The branch was given up meanwhile, so this node catches up as a newcomer does.
        is_finished = self._rules.ranks_as_finished
        if is_finished(own[-1].record.point) and not is_finished(branch[-1].record.point):
            return False
        heads = self._with_say(heads, branch)
        # The last contributors count even if they are offline, or a few latecomers could erase a large swarm's work.
        supporters = max(1 + len(self._own_followers(heads)), len(own[-1].record.contributors))
        is_outnumbered = len(followers_of(branch, heads)) > supporters
        return is_outnumbered and not self._is_provable(branch[0].record.parent)

    def _is_provable(self, fork: bytes) -> bool:
        """Return whether majorities have decided all of this node's records since ``fork``, so that others follow."""
        for committed in reversed(self._chain.records()):
            round_ = self._chain.round_after(committed.record.parent)
            if round_ is None or not has_majority(committed, round_):
                return False
            if committed.record.parent == fork:
                return True
        return False
