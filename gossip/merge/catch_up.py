"""Catching up with a chain that has advanced, or with a branch that outranks this node's.

A branch is fetched backwards from its head to a record held here, and is verified in full before any of it is used.

Two kinds of branch cannot be proven. A newcomer, or a node that was away for longer than records are
retained, has to trust the oldest record still available. And some records were decided by a minority that
declared the other members absent. A single Byzantine member could forge either kind, so such a branch is
accepted only if most other members follow it. Otherwise the members on it are *stranded*: they cannot vote in
this node's round. A stranded node that sees most members on another branch therefore *yields*: it gives up its own
for theirs, although that ranks lower.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Awaitable, Callable, Collection

import trio

from gossamer.common.errors import GossamerError
from gossamer.gossip.membership.swarm import Swarm
from gossamer.gossip.merge.blob_sizes import MergeShape
from gossamer.gossip.merge.chain import MergeChain
from gossamer.gossip.merge.messages import CommittedRecord, MergeReply, WantRecord
from gossamer.gossip.merge.record import (
    MergeRound,
    RecordRefused,
    check_committed,
    check_without_parent,
    has_majority,
    outranks,
    record_hash,
)
from gossamer.p2p.transport import PeerId

BLOB_REFS_MAX = 1 << 20
"""Limit on the blob references in one branch. An unverified branch is held in memory, and its sender can forge it."""
REFUSED_HEADS_MAX = 256
"""Number of remembered (peer, head) pairs that were invalid or outranked, and are not fetched again. The peer
is part of the key, so that a peer that corrupts a record cannot stop this node from fetching it elsewhere.
"""


class _MinorityBranch(GossamerError):
    """The branch is valid, but neither a majority's signatures nor its followers vouch for it."""


class MergeCatchUp:
    """Fetches and verifies branches, one at a time.

    ``ask(peer, request)`` raises GossamerError if there is no reply. ``abstaining()`` returns the departed
    members, whose heads count neither for nor against a branch.
    """

    def __init__(
        self,
        swarm: Swarm,
        *,
        chain: MergeChain,
        shape: MergeShape,
        ask: Callable[[PeerId, WantRecord], Awaitable[MergeReply]],
        extend: Callable[[list[CommittedRecord]], Awaitable[None]],
        yield_to: Callable[[list[CommittedRecord]], Awaitable[None]],
        abstaining: Callable[[], Collection[PeerId]],
    ) -> None:
        self._abstaining = abstaining
        self._swarm = swarm
        self._chain = chain
        self._shape = shape
        self._limits = swarm.limits
        self._ask = ask
        self._extend = extend
        self._yield_to = yield_to
        self._hints: dict[PeerId, tuple[float, bytes]] = {}
        self._hinted = trio.Event()
        self._refused: deque[tuple[PeerId, bytes]] = deque(maxlen=REFUSED_HEADS_MAX)
        self._stranded: dict[PeerId, tuple[bytes, float]] = {}
        """For each stranded voter, this node's head and the time when it first rejected that voter's branch."""

    @property
    def pending_hints(self) -> int:
        return len(self._hints)

    def stranded_s(self, peer: PeerId) -> float:
        """Return how long ``peer`` has been stranded in the current round, or 0 if it is not."""
        head, since_s = self._stranded.get(peer, (None, 0.0))
        if head != self._chain.head:
            return 0.0
        has_returned = self._chain.round_after(self._swarm.heads().get(peer, head)) is not None
        return 0.0 if has_returned else trio.current_time() - since_s

    def is_outnumbered(self) -> bool:
        """Return whether more members have a head that this node lacks than are on its chain, itself included."""
        heads = self._swarm.heads().values()
        return sum(self._chain.round_after(head) is None for head in heads) > 1 + self._followers(heads)

    def _followers(self, heads: Collection[bytes]) -> int:
        return sum(self._chain.get(head) is not None for head in heads)

    def hint(self, peer: PeerId, head: bytes, participants: float = math.inf) -> None:
        """Note that ``peer`` holds the record ``head``. ``participants`` is the advertised total, if known."""
        if (peer, head) in self._refused or self._chain.round_after(head) is not None:
            return
        if peer in self._hints or len(self._hints) < self._limits.members_max:
            self._hints[peer] = participants, head
            self._hinted.set()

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
                    if peer in self._swarm.heads():
                        await self._follow(peer, head)
            self._hinted = trio.Event()
            await self._hinted.wait()

    async def _follow(self, peer: PeerId, head: bytes) -> None:
        try:
            await self._switch_if_better(peer, head)
        except RecordRefused as refused:
            self._refused.append((peer, head))
            self._swarm.report(peer, refused.code, refused.what)
        except _MinorityBranch:
            self._note_stranded(peer)
        except (GossamerError, OSError):
            pass  # The peer's next heartbeat repeats the hint.

    def _note_stranded(self, peer: PeerId) -> None:
        head = self._chain.head
        self._stranded = {other: noted for other, noted in self._stranded.items() if noted[0] == head}
        if peer in self._chain.current_round.members:
            self._stranded.setdefault(peer, (head, trio.current_time()))

    async def _switch_if_better(self, peer: PeerId, head: bytes) -> None:
        abstaining = self._abstaining()
        # Read now, since heads advance during the fetch.
        others = {other: held for other, held in self._swarm.heads().items() if other not in abstaining}
        branch: list[CommittedRecord] = []
        # One deadline for the whole branch: a thousand replies that each arrive just in time would take hours.
        with trio.move_on_after(self._limits.merge_transfer_timeout_s):
            branch = await self._fetch_branch(peer, head)
        if not branch:
            return
        with_say = self._with_say(others, branch[0].record.parent)
        round_ = await self._verify(branch, {**with_say, peer: head}.values())
        own_total = self._chain.current_round.participants_total
        if outranks(round_.participants_total, head, own_total, self._chain.head):
            await self._extend(branch)
        elif self._should_yield(branch, with_say.values()):
            self._refused.clear()  # Some of these heads outrank the new one.
            await self._yield_to(branch)
        else:
            self._refused.append((peer, head))

    def _should_yield(self, branch: list[CommittedRecord], heads: Collection[bytes]) -> bool:
        """Return whether to give up this node's branch for ``branch``, which ranks lower.

        Its followers would overtake this node only slowly, and never once their run has ended.
        """
        own, fork = self._chain.head_record, self._chain.round_after(branch[0].record.parent)
        if own is None or fork is None or fork.is_genesis:
            return False
        if branch[-1].record.point < self._shape.rules.points <= own.record.point:
            return False  # Only another finished model may replace a finished one.
        # The last contributors count even if they are offline, or a few latecomers could erase a large swarm's work.
        supporters = max(1 + self._followers(heads), len(own.record.contributors))
        return _followers_of(branch, heads) > supporters and self._left_with_minority(fork)

    def _left_with_minority(self, fork: MergeRound) -> bool:
        """Return whether this node holds its own record of the round ``fork``, and a minority has decided it."""
        committed = self._chain.head_record
        while committed is not None and committed.record.parent != fork.parent:
            committed = self._chain.get(committed.record.parent)
        return committed is not None and not has_majority(committed, fork)

    def _with_say(self, heads: dict[PeerId, bytes], fork: bytes) -> dict[PeerId, bytes]:
        """Leave out newcomers that have yet to earn their vote, or a crowd of them could vouch for a forged branch.

        The voters at the ``fork`` count, because each side of a network partition has since removed the other.
        """
        voters = self._chain.current_round.members
        if not self._shape.rules.earns_vote or voters.isdisjoint(heads):
            return heads
        if (at_fork := self._chain.round_after(fork)) is not None:
            voters |= at_fork.members
        return {peer: head for peer, head in heads.items() if peer in voters}

    async def _fetch_branch(self, peer: PeerId, head: bytes) -> list[CommittedRecord]:
        """Fetch the records up to ``head``, from one whose parent is held here or the oldest that ``peer`` has."""
        branch: list[CommittedRecord] = []
        wanted, blob_refs = head, 0
        # A newcomer holds no record that a longer branch could connect to.
        is_new, limits = self._chain.current_round.is_genesis, self._limits
        length_max = limits.merge_records_kept if is_new else limits.merge_records_kept_max
        while self._chain.round_after(wanted) is None:
            if len(branch) >= length_max or blob_refs >= BLOB_REFS_MAX:
                break
            reply = await self._ask(peer, WantRecord(record=wanted))
            if not isinstance(reply, CommittedRecord):
                break
            if record_hash(reply.record) != wanted:
                raise RecordRefused("hash", "a record other than the requested one")
            branch.insert(0, reply)
            blob_refs += sum(len(contributor.inputs) for contributor in reply.record.contributors)
            wanted = reply.record.parent
        return branch

    async def _verify(self, branch: list[CommittedRecord], heads: Collection[bytes]) -> MergeRound:
        """Verify ``branch`` and return the round after it.

        Raises RecordRefused if it is invalid, and GossamerError if it can be neither proven nor trusted.
        """
        round_, followed = self._chain.round_after(branch[0].record.parent), self._is_followed(branch, heads)
        if round_ is None:
            retained = self._limits.merge_records_kept
            behind = branch[-1].record.height - (self._chain.current_round.height - 1)
            if not self._chain.current_round.is_genesis and max(behind, len(branch)) < retained:
                raise GossamerError("the peer does not hold the branch back to the fork")
            if not followed:
                raise GossamerError("the branch has no known root, and too few members follow it")
            check_without_parent(branch[0], self._swarm.run, self._shape, self._swarm.signer)
        for committed in branch:
            if round_ is not None:
                check_committed(committed, round_, self._shape, self._swarm.signer)
                if not followed and not has_majority(committed, round_):
                    raise _MinorityBranch("a minority decided the branch, and too few members follow it")
            round_ = MergeRound.after(committed.record)
            await trio.lowlevel.checkpoint()  # Checking signatures takes a while.
        assert round_ is not None
        return round_

    def _is_followed(self, branch: list[CommittedRecord], heads: Collection[bytes]) -> bool:
        """Return whether more ``heads`` are on ``branch`` than on this node's chain (for a newcomer: on any other)."""
        followers = _followers_of(branch, heads)
        if self._chain.current_round.is_genesis:
            return 2 * followers > sum(head != self._chain.head for head in heads)
        return followers > self._followers(heads)


def _followers_of(branch: list[CommittedRecord], heads: Collection[bytes]) -> int:
    digests = {record_hash(committed.record) for committed in branch}
    return sum(head in digests for head in heads)
