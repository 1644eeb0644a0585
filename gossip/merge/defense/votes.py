"""Counts the votes that members of a robust run carry in their heartbeats: to block a peer, and to roll back.

Only members on the roster count, so new identities cannot outvote them. Before the first merge, all live members do.
In a run with stewards, they alone decide by choice, and votes count only for blocks that rest on evidence.
"""

from __future__ import annotations

from collections import Counter, defaultdict

from blake3 import blake3
from msgspec import UNSET, UnsetType

from gossamer.gossip.membership.messages import RollbackVote, Votes
from gossamer.gossip.merge.context import MergeContext
from gossamer.gossip.merge.rules.record import Restore, quorum
from gossamer.p2p.transport import PeerId

EXPELLED = "blocked by a majority of the members"
EXPELLED_BY_STEWARD = "blocked by a steward of the run"


def _digest(peer: str) -> bytes:
    return blake3(peer.encode()).digest(16)


class VoteCount:
    def __init__(self, context: MergeContext) -> None:
        self._swarm = context.swarm
        self._chain = context.chain
        self._shape = context.shape
        self._stewardship = context.compliance.stewardship
        self._others: dict[PeerId, Votes] = {}
        self._blockers: Counter[bytes] = Counter()
        self.own_rollback: RollbackVote | None = None

    def own(self) -> Votes | UnsetType:
        blocked = sorted(map(_digest, self._swarm.reputation.block_list))
        return Votes(blocked=blocked, rollback=self.own_rollback) if blocked or self.own_rollback else UNSET

    def on_heartbeat(self, author: PeerId, votes: Votes | UnsetType) -> None:
        has_changed = self._others.pop(author, UNSET) != votes
        if votes is not UNSET:
            self._others[author] = votes
            if len(self._others) > self._swarm.limits.members_max:
                del self._others[next(iter(self._others))]
        if has_changed or (self._blockers and _digest(author) in self._blockers):
            self.recount()

    def voters(self) -> frozenset[PeerId]:
        return self._chain.current_round.members or frozenset(self._swarm.alive())

    def _cast(self) -> dict[PeerId, Votes]:
        voters, votes = self.voters(), {**self._others, self._swarm.local: self.own()}
        return {peer: vote for peer, vote in votes.items() if vote is not UNSET and peer in voters}

    def recount(self) -> None:
        """Ban the peers that a majority or a steward blocks, and only those."""
        cast, reputation = self._cast(), self._swarm.reputation
        self._blockers = Counter(
            digest for voter, votes in cast.items() for digest in set(votes.blocked) - {_digest(voter)}
        )
        known = (
            {*self._swarm.members.peers(), *self.voters(), *reputation.block_list}
            if self._blockers
            else set()
        )
        reasons = dict.fromkeys(filter(self.is_out, known), EXPELLED)
        reasons |= dict.fromkeys(self._stewardship.known.blocked, EXPELLED_BY_STEWARD)
        reasons.pop(self._swarm.local, None)
        reputation.expel(reasons)

    def blocks(self, peer: PeerId, voters: frozenset[PeerId]) -> tuple[int, int]:
        """Return how many of the ``voters`` block ``peer``, and how many must. Its own vote does not count."""
        return self._blockers[_digest(peer)], (len(voters) - (peer in voters)) // 2 + 1

    def is_out(self, peer: PeerId) -> bool:
        """Return whether a majority blocks ``peer``."""
        if _digest(peer) not in self._blockers or (
            self._stewardship.has_stewards and not self.has_evidence(peer)
        ):
            return False
        count, needed = self.blocks(peer, self.voters())
        # With two voters, each could expel the other. That must not bind other nodes.
        return count >= needed and (count > 1 or peer in self._swarm.reputation.block_list)

    def has_evidence(self, peer: PeerId) -> bool:
        """A vote does not show its reason, so this node or a steward must have seen the evidence."""
        votes = (self._others.get(steward) for steward in self._stewardship.known.stewards)
        is_confirmed = any(each and _digest(peer) in each.blocked for each in votes)
        return is_confirmed or peer in self._swarm.reputation.block_list

    def rollbacks(self) -> list[Restore]:
        """Return the merges that members vote to return to, each with its supporters as the holders."""
        if self._stewardship.has_stewards:
            return []
        round_ = self._chain.current_round
        supporters: defaultdict[RollbackVote, list[PeerId]] = defaultdict(list)
        for peer, votes in sorted(self._cast().items()):
            if (vote := votes.rollback) is not None and vote.after == round_.rollback_height:
                supporters[vote].append(peer)
        return [
            Restore(vote.height, vote.results, tuple(peers))
            for vote, peers in supporters.items()
            if vote.height < round_.height and self._shape.are_results(vote.results)
        ]

    def rollback_quorum(self) -> int:
        return quorum([peer for peer in self.voters() if not self._swarm.reputation.is_expelled(peer)])

    def decided_rollback(self) -> Restore | None:
        return next((each for each in self.rollbacks() if len(each.holders) >= self.rollback_quorum()), None)
