"""Decides what to do about a head that this node lacks: ignore it, move to it, or have the two branches combined.

A branch is verified before any of it is used, but two kinds cannot be proven. A newcomer, or a node that was away for
longer than records are retained, has to trust the oldest record that it gets. And some records were decided by a
minority that declared the other members absent. A single Byzantine member could forge either kind, so a node moves to
such a branch only if most other members follow it.

If the run combines branches, any other one becomes a rival (``rounds.combiner``). If it does not, the smaller
side *yields*: it gives up its own branch, although that ranks higher.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Mapping

import trio

from gossamer.common.errors import GossamerError
from gossamer.gossip.membership.swarm import Swarm
from gossamer.gossip.merge.history.branch_fetcher import AskForRecord, BranchFetcher
from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.gossip.merge.history.non_voters import NonVoters
from gossamer.gossip.merge.history.rivals import Rivals
from gossamer.gossip.merge.messages import BranchHead, CommittedRecord
from gossamer.gossip.merge.rules.blob_sizes import MergeShape
from gossamer.gossip.merge.rules.combination import check_branch_head
from gossamer.gossip.merge.rules.fork_choice import Side, contains, supersedes
from gossamer.gossip.merge.rules.record import MergeRound, RecordRefused, record_hash
from gossamer.gossip.merge.rules.validation import check_committed, check_without_parent, has_majority
from gossamer.p2p.transport import PeerId

REFUSED_HEADS_MAX = 256
"""Number of remembered (peer, head) pairs that were invalid or superseded, and are not fetched again. The peer
is part of the key, so that a peer that corrupts a record cannot stop this node from fetching it elsewhere.
"""
AWAY_PERIODS = 2.0
"""After this many merge periods without a record, the others may rightly have counted this node as absent."""
YIELD_WAIT_S = 5.0
"""The other side may count differently and be coming over. Without this wait, the two sides would trade branches."""

Branch = list[CommittedRecord]
Heads = Mapping[PeerId, bytes]


class MergeCatchUp:
    """Examines branches, one at a time.

    ``switch(branch, followers, head)`` moves to ``branch``, unless the chain has left ``head`` for another record.
    ``abstaining()`` returns departed and stale members, whose heads count neither for nor against a branch, and
    ``former_voters()`` those that a minority has left out of this node's branch.
    """

    def __init__(
        self,
        swarm: Swarm,
        *,
        chain: MergeChain,
        shape: MergeShape,
        rivals: Rivals,
        non_voters: NonVoters,
        ask: AskForRecord,
        switch: Callable[[Branch, Collection[PeerId], bytes], Awaitable[None]],
        abstaining: Callable[[], Collection[PeerId]],
        former_voters: Callable[[], Collection[PeerId]],
    ) -> None:
        self._abstaining = abstaining
        self._former_voters = former_voters
        self._swarm = swarm
        self._chain = chain
        self._shape = shape
        self._rivals = rivals
        self._non_voters = non_voters
        self._limits = swarm.limits
        self._fetcher = BranchFetcher(chain, ask)
        self._switch = switch
        self._deadline_s = math.inf
        """For the whole branch, since a thousand replies that each arrive just in time would take hours."""
        self._hints: dict[PeerId, tuple[float, bytes]] = {}
        self._hinted = trio.Event()
        self._refused: deque[tuple[PeerId, bytes]] = deque(maxlen=REFUSED_HEADS_MAX)

    @property
    def pending_hints(self) -> int:
        return len(self._hints)

    def hint(self, peer: PeerId, head: bytes, participants: float = math.inf) -> None:
        """Note that ``peer`` holds the record ``head``. ``participants`` is the advertised total, if known."""
        if self._chain.holds(head) or (peer, head) in self._refused:
            return
        if peer in self._hints or len(self._hints) < self._limits.members_max:
            self._hints[peer] = participants, head
            self._hinted.set()

    def ignore_followers(self) -> None:
        """Do not fetch the present chain again from the members that are on it now. They lack its weights too."""
        self._refused.extend(each for each in self._swarm.heads().items() if self._chain.get(each[1]))

    async def run(self) -> None:
        """Follow hints one at a time until cancelled.

        The best head goes first, or a newcomer would download a state that was just superseded. Each pass
        still serves every peer, so a peer that always advertises the best head cannot starve the others.
        """
        while True:
            while self._hints:
                for peer in sorted(self._hints, key=self._hints.__getitem__, reverse=True):
                    head = self._hints.pop(peer)[1]
                    # Newcomers also hear of dead members, and each would cost a timeout.
                    if peer in self._swarm.heads() and not self._chain.holds(head):
                        await self._follow(peer, head)
            self._hinted = trio.Event()
            await self._hinted.wait()

    async def _follow(self, peer: PeerId, head: bytes) -> None:
        self._deadline_s = trio.current_time() + self._limits.merge_transfer_timeout_s
        try:
            await self._examine(peer, head)
        except RecordRefused as refused:
            if self._fetcher.has_sent_all(peer):
                self._refused.append((peer, head))
                self._swarm.report(peer, refused.code, refused.what)
            self._fetcher.clear()
        except (GossamerError, OSError):
            pass  # The peer's next heartbeat repeats the hint.
        finally:
            self._rivals.is_fetching = False

    async def _examine(self, peer: PeerId, head: bytes) -> None:
        heads = {**self._swarm.heads(), peer: head}  # Read now, since heads advance during the fetch.
        if (newest := await self._fetcher.fetch_one(peer, head)) is None:
            return
        theirs, rules = _head_of(newest), self._shape.rules
        if not contains(self._own, theirs, rules):
            self._rivals.is_fetching = self._others_lead(heads) > 0 or self._may_have_missed_merges(peer)
            await self._approach(peer, newest, heads)
        elif rules.combines_branches or rules.ranks_as_finished(self._own.point) > rules.ranks_as_finished(
            theirs.point
        ):
            self._refused.append((peer, head))
        elif self._others_lead(heads) > 1:
            await self._consider_yielding(peer, newest, heads)

    async def _approach(self, peer: PeerId, newest: CommittedRecord, heads: Heads) -> None:
        """Move to a branch that supersedes this node's, if it can be trusted. Otherwise note who is on it."""
        theirs, rules = _head_of(newest), self._shape.rules
        branch = await self._fetch(peer, newest, self._limits.merge_records_kept)
        heads = {**self._swarm.heads(), **heads}  # After a partition, members appear one by one.
        if supersedes(theirs, self._own, rules):
            # The fork's record is needed for a proof, and to count what is lost if records do not count work.
            if not (rules.combines_branches and self._is_trusted(peer, branch, heads)):
                branch = await self._fetch_to_fork(peer, newest)
            is_verified = await self._verify(branch, is_trusted=self._is_trusted(peer, branch, heads))
            if is_verified and supersedes(theirs, self._own, rules):
                return await self._move_to(branch, heads)
        if contains(self._own, theirs, rules) or self._chain.current_round.is_genesis:
            return None
        if rules.combines_branches:
            return self._note_rivals(branch, heads)
        return self._non_voters.failed(peer, "branch", trio.current_time())

    async def _move_to(self, branch: Branch, heads: Heads) -> None:
        await self._switch(branch, _followers_of(branch, heads), self._chain.head)
        self._fetcher.clear()

    @property
    def _own(self) -> BranchHead:
        return self._chain.current_round.head

    # --- fetching and verifying -------------------------------------------------------------------------------

    async def _fetch(self, peer: PeerId, newest: CommittedRecord, length_max: int) -> Branch:
        with trio.move_on_at(self._deadline_s):
            return await self._fetcher.fetch(peer, newest, length_max)
        raise GossamerError("the branch did not arrive in time")

    async def _fetch_to_fork(self, peer: PeerId, newest: CommittedRecord) -> Branch:
        """Fetch the whole branch, unless it cannot connect to a record that is held here."""
        limits, height = self._limits, self._own.height
        may_connect = height > 0 and newest.record.height - height <= limits.merge_records_kept_max
        length_max = limits.merge_records_kept_max if may_connect else limits.merge_records_kept
        return await self._fetch(peer, newest, length_max)

    async def _verify(self, branch: Branch, *, is_trusted: bool) -> bool:
        """Return whether ``branch`` is trusted or proven. Raises RecordRefused if it is invalid."""
        round_ = self._chain.round_after(branch[0].record.parent)
        if round_ is None:
            if not (is_trusted and self._may_lack_root(branch)):
                return False
            check_without_parent(branch[0], self._swarm.run, self._shape, self._swarm.signer)
        for committed in branch:
            if round_ is not None:
                check_committed(committed, round_, self._shape, self._swarm.signer)
                if not is_trusted and not has_majority(committed, round_):
                    return False
            round_ = MergeRound.after(committed.record)
            await trio.lowlevel.checkpoint()  # Checking signatures takes a while.
        return True

    def _may_lack_root(self, branch: Branch) -> bool:
        """Return False if the fork is so recent that another member should still hold the records back to it."""
        if self._chain.current_round.is_genesis or self._shape.rules.combines_branches:
            return True
        behind = branch[-1].record.height - self._own.height
        return max(behind, len(branch)) >= self._limits.merge_records_kept

    # --- counting followers -----------------------------------------------------------------------------------

    def _is_trusted(self, peer: PeerId, branch: Branch, heads: Heads) -> bool:
        """Return whether more members are on ``branch`` than on this node's chain (for a newcomer: on any other)."""
        heads = self._with_say(heads, branch) | {peer: heads[peer]}
        followers = len(_followers_of(branch, heads))
        if self._chain.current_round.is_genesis:
            return 2 * followers > sum(head != self._chain.head for head in heads.values())
        return followers > len(self._own_followers(heads)) or self._may_have_missed_merges(peer)

    def _may_have_missed_merges(self, peer: PeerId) -> bool:
        """Return whether this node has no grounds to doubt that ``peer`` went on without it.

        Members that return together are at the same old head, which is no evidence against a later one. This applies
        only to runs that would otherwise combine the branch, and so trust their members with that already.
        """
        rules, round_ = self._shape.rules, self._chain.current_round
        if not rules.combines_branches or round_.is_genesis:
            return False
        was_away = trio.current_time() - self._chain.extended_s > AWAY_PERIODS * rules.period_s
        return was_away or self._swarm.local not in round_.members or peer in self._rivals.deferred_to()

    def _own_followers(self, heads: Heads) -> dict[PeerId, CommittedRecord]:
        return {peer: committed for peer, head in heads.items() if (committed := self._chain.get(head))}

    def _others_lead(self, heads: Heads) -> int:
        """Return how many more of the other members have a head that this node lacks than are on its chain."""
        heads = self._with_say(heads)
        return sum(not self._chain.holds(head) for head in heads.values()) - len(self._own_followers(heads))

    def _with_say(self, heads: Heads, branch: Branch | None = None) -> dict[PeerId, bytes]:
        """Leave out members that abstain or are stuck, and newcomers, a crowd of which could vouch for a forgery.

        The voters at the fork count, because each side of a network partition has since removed the other.
        """
        abstaining, voters = (
            self._non_voters.stuck.union(self._abstaining()),
            self._chain.current_round.members,
        )
        present = {peer: head for peer, head in heads.items() if peer not in abstaining}
        if not self._shape.rules.earns_vote or voters.isdisjoint(present):
            return present
        voters = voters.union(self._former_voters())
        if branch and (at_fork := self._chain.round_after(branch[0].record.parent)):
            voters |= at_fork.members
        return {peer: head for peer, head in present.items() if peer in voters}

    # --- runs that combine branches ---------------------------------------------------------------------------

    def _note_rivals(self, branch: Branch, heads: Heads) -> None:
        newest, rules = branch[-1], self._shape.rules
        if (round_ := self._chain.round_after(newest.record.parent)) is not None:
            check_committed(newest, round_, self._shape, self._swarm.signer)
        else:
            check_without_parent(newest, self._swarm.run, self._shape, self._swarm.signer)
        theirs = MergeRound.after(newest.record)
        check_branch_head(theirs.head, self._shape)
        # A member at a common ancestor is on neither side.
        partners = [
            peer
            for peer, committed in self._own_followers(heads).items()
            if not contains(theirs.head, _head_of(committed), rules)
        ]
        since_fork = [each for each in branch if not contains(self._own, _head_of(each), rules)]
        own = Side(self._own, self._chain.current_round.members, [self._swarm.local, *partners])
        other = Side(theirs.head, theirs.members, _followers_of(since_fork, heads))
        # A side whose branch already contains this one has nothing to combine.
        decides = other.decides_over(own) and not supersedes(theirs.head, self._own, rules)
        can_merge = not self._non_voters.stuck.issuperset(other.followers)
        has_combined = any(each.record.combines for each in since_fork)
        self._rivals.note_rivals(
            other.followers, theirs.head, decides=decides and can_merge, has_combined=has_combined
        )

    # --- other runs -------------------------------------------------------------------------------------------

    async def _consider_yielding(self, peer: PeerId, newest: CommittedRecord, heads: Heads) -> None:
        """The followers of a lower branch would overtake this node only slowly, and never once their run has ended."""
        earlier_head = self._fetcher.last_head(peer)
        branch = await self._fetch_to_fork(peer, newest)
        is_growing = any(each.record.parent == earlier_head for each in branch)
        # A head that is older than the retained records may be an ancestor, whose members will catch up.
        may_be_ancestor = all(newest.record.height < each.record.height for each in self._chain.records())
        if may_be_ancestor and not (is_growing or self._shape.rules.is_last_point(newest.record.point)):
            return
        if self._should_yield(branch, heads) and await self._verify(branch, is_trusted=True):
            await trio.sleep(YIELD_WAIT_S)
            arrived = {member: head for member, head in self._swarm.heads().items() if self._chain.get(head)}
            heads = {**heads, **arrived}
            if self._should_yield(branch, heads):
                await self._move_to(branch, heads)

    def _should_yield(self, branch: Branch, heads: Heads) -> bool:
        own, rules = self._chain.records(), self._shape.rules
        if not own:
            return False  # The branch was given up meanwhile, so this node catches up as a newcomer does.
        if rules.ranks_as_finished(own[-1].record.point) and not rules.ranks_as_finished(
            branch[-1].record.point
        ):
            return False
        heads = self._with_say(heads, branch)
        # The last contributors count even if they are offline, or a few latecomers could erase a large swarm's work.
        supporters = max(1 + len(self._own_followers(heads)), len(own[-1].record.contributors))
        return len(_followers_of(branch, heads)) > supporters and not self._is_provable(
            branch[0].record.parent
        )

    def _is_provable(self, fork: bytes) -> bool:
        """Return whether majorities have decided all of this node's records since ``fork``, so that others follow."""
        for committed in reversed(self._chain.records()):
            round_ = self._chain.round_after(committed.record.parent)
            if round_ is None or not has_majority(committed, round_):
                return False
            if committed.record.parent == fork:
                return True
        return False


def _head_of(committed: CommittedRecord) -> BranchHead:
    return MergeRound.after(committed.record).head


def _followers_of(branch: Branch, heads: Heads) -> list[PeerId]:
    digests = {record_hash(committed.record) for committed in branch}
    return [peer for peer, head in heads.items() if head in digests]
