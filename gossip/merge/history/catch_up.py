"""Decides what to do about a head that this node lacks: ignore it, move to it, or have the two branches combined.

A branch is verified before any of it is used, but two kinds cannot be proven. A newcomer, or a node that was away for
longer than records are retained, has to trust the oldest record that it gets. And some records were decided by a
minority that declared the other members absent. A single Byzantine member could forge either kind, so a node moves to
such a branch only if most other members follow it, or if its side is the one to combine the branches.

Any other branch becomes a rival (``rounds.combiner``).
"""

import math
from collections import deque
from collections.abc import Awaitable, Callable, Collection

import trio

from gossamer.common.errors import GossamerError
from gossamer.gossip.membership.swarm import Swarm
from gossamer.gossip.merge.history.branch_fetcher import AskForRecord, BranchFetcher
from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.gossip.merge.history.compliance import Compliance
from gossamer.gossip.merge.history.followers import Branch, Followers, Heads, followers_of
from gossamer.gossip.merge.history.non_voters import NonVoters
from gossamer.gossip.merge.history.rivals import Rivals
from gossamer.gossip.merge.history.witnesses import Witnesses
from gossamer.gossip.merge.messages import BranchHead, CommittedRecord
from gossamer.gossip.merge.rules.blob_sizes import MergeShape
from gossamer.gossip.merge.rules.combination import check_branch_head, refuses
from gossamer.gossip.merge.rules.fork_choice import contains, decides_over, dwarfs, supersedes, voters_at
from gossamer.gossip.merge.rules.record import MergeRound, RecordRefused
from gossamer.gossip.merge.rules.validation import check_committed, check_without_parent, has_majority
from gossamer.p2p.transport import PeerId

REFUSED_HEADS_MAX = 256
"""Number of remembered (peer, head) pairs that were invalid or superseded, and are not fetched again. The peer
is part of the key, so that a peer that corrupts a record cannot stop this node from fetching it elsewhere.
"""
AWAY_PERIODS = 2.0
"""After this many merge periods without a record, the others may rightly have counted this node as absent."""


class MergeCatchUp:
    """Examines branches, one at a time.

    ``switch(branch, followers, head)`` moves to ``branch``, unless the chain has left ``head`` for another record.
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
        followers: Followers,
        witnesses: Witnesses,
        compliance: Compliance,
    ) -> None:
        self._compliance = compliance
        self._followers = followers
        self._witnesses = witnesses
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
        except GossamerError, OSError:
            pass  # The peer's next heartbeat repeats the hint.
        finally:
            self._rivals.is_fetching = False

    async def _examine(self, peer: PeerId, head: bytes) -> None:
        heads = {**self._swarm.heads(), peer: head}  # Read now, since heads advance during the fetch.
        if (newest := await self._fetcher.fetch_one(peer, head)) is None:
            return
        if self._rivals.is_settled(_head_of(newest)) and not self._replaces_own([newest]):
            self._refused.append((peer, head))
            return
        is_outnumbered = self._followers.others_lead(heads) > 0
        self._rivals.is_fetching = is_outnumbered or self._may_have_missed_merges(peer)
        await self._approach(peer, newest, heads)

    async def _approach(self, peer: PeerId, newest: CommittedRecord, heads: Heads) -> None:
        """Move to a branch that replaces this node's, if it can be trusted. Otherwise note who is on it."""
        branch = await self._fetch(peer, newest, self._records_needed(newest))
        heads = {**self._swarm.heads(), **heads}  # After a partition, members appear one by one.
        if self._replaces_own(branch):
            if not self._is_trusted(peer, branch, heads):  # A proof begins at the fork.
                branch = await self._fetch_to_fork(peer, newest)
            is_verified = await self._verify(branch, is_trusted=self._is_trusted(peer, branch, heads))
            if is_verified and self._replaces_own(branch):
                await self._switch(branch, followers_of(branch, heads), self._chain.head)
                self._fetcher.clear()
                return
        if not (self._rivals.is_settled(_head_of(newest)) or self._chain.current_round.is_genesis):
            self._note_rivals(peer, branch, heads)

    def _replaces_own(self, branch: Branch) -> bool:
        """Return whether ``branch`` may be followed, and has all of this node's work or may do without it."""
        theirs = _head_of(branch[-1])
        if self._compliance.refusal([each.record for each in branch]):
            return False
        if refuses(branch, self._chain.head, self._shape.rules):
            return True
        if self._rivals.is_settled(theirs):
            return False
        return supersedes(theirs, self._own) or self._is_stub_beside(theirs)

    def _is_stub_beside(self, theirs: BranchHead) -> bool:
        """Return whether this node's branch is too short to be worth a combination, which all would have to download.

        A member that sleeps before its last merges have reached the others wakes up with such a branch. One that
        was not away keeps its own, because a forger can claim any length.
        """
        if not (self._witnesses.is_stale() and dwarfs(theirs, self._own)):
            return False
        earlier = self._chain.records()[: -self._shape.rotation]
        return not earlier or supersedes(theirs, _head_of(earlier[-1]))

    @property
    def _own(self) -> BranchHead:
        return self._chain.current_round.head

    # --- fetching and verifying -------------------------------------------------------------------------------

    async def _fetch(self, peer: PeerId, newest: CommittedRecord, length_max: int) -> Branch:
        with trio.move_on_at(self._deadline_s):
            return await self._fetcher.fetch(peer, newest, length_max)
        raise GossamerError("the branch did not arrive in time")

    def _records_needed(self, newest: CommittedRecord) -> int:
        """A member that may still replay the merges that it has missed needs all their records."""
        height = self._own.height
        may_replay = height > 0 and newest.record.height - height <= self._chain.length_min
        return self._chain.length_min if may_replay else self._limits.merge_records_kept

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
            if not is_trusted:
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

    # --- trusting ---------------------------------------------------------------------------------------------

    def _is_trusted(self, peer: PeerId, branch: Branch, heads: Heads) -> bool:
        return (
            self._followers.vouch_for(peer, branch, heads)
            or not set(followers_of(branch[-1:], heads)).isdisjoint(
                self._compliance.stewardship.known.stewards
            )
            or self._may_have_missed_merges(peer)
            or self._defers_to(peer, branch, heads)
        )

    def _may_have_missed_merges(self, peer: PeerId) -> bool:
        """Return whether this node has no grounds to doubt that ``peer`` went on without it.

        Members that return together are at the same old head, which is no evidence against a later one. This applies
        only among friends, who would otherwise combine the branch, and so trust each other with that already.
        """
        rules, round_ = self._shape.rules, self._chain.current_round
        if rules.distrusts_branches or round_.is_genesis:
            return False
        was_away = trio.current_time() - self._chain.extended_s > AWAY_PERIODS * rules.period_s
        return was_away or self._swarm.local not in round_.members or peer in self._rivals.deferred_to()

    def _defers_to(self, peer: PeerId, branch: Branch, heads: Heads) -> bool:
        """Return whether the side of ``branch`` decides over this node's.

        A stranger could forge a head that does. So a member that this side has left out must vouch for it, or the
        majority that would vouch for any unproven branch.
        """
        own = self._chain.head_record
        if own is None or not decides_over(branch[-1].record, own.record):
            return False
        if not self._shape.rules.distrusts_branches:
            return True
        left_out = self._chain.current_round.left_out
        return any(
            each in left_out for each in followers_of(branch[-1:], heads)
        ) or self._followers.vouch_for(peer, branch, heads)

    # --- rivals -----------------------------------------------------------------------------------------------

    def _note_rivals(self, peer: PeerId, branch: Branch, heads: Heads) -> None:
        newest = branch[-1]
        if (round_ := self._chain.round_after(newest.record.parent)) is not None:
            check_committed(newest, round_, self._shape, self._swarm.signer)
        else:
            check_without_parent(newest, self._swarm.run, self._shape, self._swarm.signer)
        theirs = MergeRound.after(newest.record)
        check_branch_head(theirs.head, self._shape)
        since_fork = [each for each in branch if not contains(self._own, _head_of(each))]
        followers = followers_of(since_fork, heads)
        able = set[str](followers).difference(self._non_voters.stuck)
        able &= voters_at(newest.record).difference(self._witnesses.not_training())
        decides = self._defers_to(peer, branch, heads)
        # A side whose branch already contains this one has nothing to combine.
        decides &= bool(able) and not supersedes(theirs.head, self._own)
        is_undone = self._compliance.undoes_rollback(newest.record)
        decides &= not (is_undone or self._compliance.disobedience([each.record for each in branch]))
        self._rivals.note_rivals(followers, theirs.head, decides=decides, is_undone=is_undone)


def _head_of(committed: CommittedRecord) -> BranchHead:
    return MergeRound.after(committed.record).head
