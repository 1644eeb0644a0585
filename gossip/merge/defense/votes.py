"""Counts the votes that members of a robust run carry in their heartbeats: to block a peer, and to roll back.

Only members on the roster count, so new identities cannot outvote them. Before the first merge, all live members do.
In a run with stewards, they alone decide by choice, and votes count only for blocks that rest on evidence.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

from blake3 import blake3
from msgspec import UNSET, UnsetType

from gossamer.gossip.membership.messages import DigestVote, NamedMerge, RollbackVote, Votes
from gossamer.gossip.merge.context import MergeContext
from gossamer.gossip.merge.messages import MergeRecord
from gossamer.gossip.merge.rules.record import Restore, quorum, repairs_of, restored_height
from gossamer.gossip.merge.rules.stewards import results_digest
from gossamer.gossip.messages import REPAIRS_MAX, BlobRef
from gossamer.p2p.transport import PeerId

EXPELLED = "blocked by a majority of the members"
EXPELLED_BY_STEWARD = "blocked by a steward of the run"


def _digest(peer: str) -> bytes:
    return blake3(peer.encode()).digest(16)


def named(merge: RollbackVote) -> NamedMerge:
    return NamedMerge(height=merge.height, results=results_digest(merge.results))


class Target(NamedTuple):
    """A merge to return to."""

    height: int
    digest: bytes
    is_repair: bool


class Tally(NamedTuple):
    target: Target
    supporters: tuple[PeerId, ...]


class VoteCount:
    def __init__(self, context: MergeContext) -> None:
        self._swarm = context.swarm
        self._chain = context.chain
        self._shape = context.shape
        self._stewardship = context.compliance.stewardship
        self._others: dict[PeerId, Votes] = {}
        self._blockers: Counter[bytes] = Counter()
        self.own_rollback: RollbackVote | None = None
        self.own_repair: DigestVote | UnsetType = UNSET
        self.abstaining: Callable[[], Collection[PeerId]] = tuple
        """Returns the members that measure no losses, and so have no say in a repair."""

    def own(self) -> Votes | UnsetType:
        blocked = sorted(map(_digest, self._swarm.reputation.block_list))
        own = self.own_rollback
        rollback = DigestVote(merges=(named(own),), after=own.after) if own else None
        if not (blocked or rollback or self.own_repair):
            return UNSET
        return Votes(blocked=blocked, rollback=rollback, repair=self.own_repair)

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

    def rollbacks(self) -> list[Tally]:
        """Return the merges that members vote to return to: their operators' choices first, and then the newest."""
        if self._stewardship.has_stewards:
            return []
        round_, abstaining = self._chain.current_round, self.abstaining()
        supporters: defaultdict[Target, list[PeerId]] = defaultdict(list)
        for peer, votes in sorted(self._cast().items()):
            targets = self._targets_of(votes.rollback, is_repair=False)
            if votes.repair and peer not in abstaining and self._may_repair():
                targets |= self._targets_of(votes.repair, is_repair=True)
            for target in targets:
                supporters[target].append(peer)
        tallies = [
            Tally(target, tuple(peers))
            for target, peers in supporters.items()
            # A record that restores its parent only skips a merge, which is no repair.
            if target.height < round_.height - target.is_repair
        ]
        return sorted(
            tallies, key=lambda each: (each.target.is_repair, -each.target.height, each.target.digest)
        )

    def _may_repair(self) -> bool:
        round_ = self._chain.current_round
        return round_.repairs < REPAIRS_MAX and not self._shape.rules.is_last_point(round_.point)

    def _targets_of(self, vote: RollbackVote | DigestVote | None, *, is_repair: bool) -> set[Target]:
        if not isinstance(vote, DigestVote) or vote.after != self._chain.current_round.rollback_height:
            return set()
        return {Target(merge.height, merge.results, is_repair) for merge in vote.merges}

    def rollback_quorum(self, *, is_repair: bool = False) -> int:
        abstaining = self.abstaining() if is_repair else ()
        is_expelled = self._swarm.reputation.is_expelled
        return quorum([peer for peer in self.voters() if not is_expelled(peer) and peer not in abstaining])

    def _decided(self) -> list[Tally]:
        return [
            tally
            for tally in self.rollbacks()
            if len(tally.supporters) >= self.rollback_quorum(is_repair=tally.target.is_repair)
        ]

    def decided_rollback(self, kept_results: Callable[[int], Sequence[BlobRef]]) -> Restore | None:
        """Return the first merge that a majority votes for and whose results this node can name."""
        for target, supporters in self._decided():
            results = tuple(kept_results(target.height))
            if results_digest(results) == target.digest and results:
                repairs = self._chain.current_round.repairs + 1 if target.is_repair else 0
                return Restore(target.height, results, supporters, repairs=repairs)
        return None

    def has_decided(self, record: MergeRecord) -> bool:
        """Return whether a majority votes for the rollback that a valid record of the current round carries out."""
        if not (height := restored_height(record)):
            return False
        is_repair = repairs_of(record) > self._chain.current_round.repairs
        carried = Target(height, results_digest(record.results), is_repair)
        return any(target == carried for target, _ in self._decided())
