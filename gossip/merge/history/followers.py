"""Counts the members that are on a branch, by the heads in their heartbeats.

The counts decide whether to trust records that cannot be proven.
"""

from collections.abc import Callable, Collection, Mapping

from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.gossip.merge.messages import CommittedRecord
from gossamer.gossip.merge.rules.blob_sizes import MergeRules
from gossamer.gossip.merge.rules.record import record_hash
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
        abstaining: Callable[[], Collection[PeerId]],
        former_voters: Callable[[], Collection[PeerId]],
    ) -> None:
        self._chain = chain
        self._rules = rules
        self._abstaining = abstaining
        self._former_voters = former_voters

    def vouch_for(self, peer: PeerId, branch: Branch, heads: Heads) -> bool:
        """Return whether more members are on ``branch`` than on this node's chain (for a newcomer: on any other)."""
        heads = self._with_say(heads, branch) | {peer: heads[peer]}
        followers = len(followers_of(branch, heads))
        if self._chain.current_round.is_genesis:
            return 2 * followers > sum(head != self._chain.head for head in heads.values())
        return followers > self._own_followers(heads)

    def others_lead(self, heads: Heads) -> int:
        """Return how many more of the other members have a head that this node lacks than are on its chain."""
        heads = self._with_say(heads)
        return sum(not self._chain.holds(head) for head in heads.values()) - self._own_followers(heads)

    def _own_followers(self, heads: Heads) -> int:
        return sum(self._chain.get(head) is not None for head in heads.values())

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
