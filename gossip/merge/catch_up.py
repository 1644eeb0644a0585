"""Catching up with a chain that went on without us, or with a branch that outranks ours.

Owns who has hinted at which better head. A branch is fetched from its newest record back to one that is held here,
and nothing of it is used before all of it is verified. A newcomer, and whoever was away or cut off for longer than
records are kept, has to take the oldest record that is still to be had at its word. Others were decided by a few, who
say that the rest was gone. One member could make such a branch up by itself, so it is taken only where most others are
on it.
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
    Link,
    RecordRefused,
    check_committed,
    check_rootless,
    has_majority,
    outranks,
    record_hash,
)
from gossamer.p2p.transport import PeerId

SHARDS_NAMED_MAX = 1 << 20
"""By all records of a branch: they are held until it is verified, and whoever sends them can make them up."""
HEADS_REFUSED_KEPT = 256
"""Heads that did not verify, or do not outrank ours: not fetched again with every heartbeat of who told of them. Others
may tell of the same head: who spoils a record on its way must not keep it from us."""


class MergeCatchUp:
    """Fetches and verifies branches, one at a time. ``ask(peer, request)`` raises GossamerError when there is no
    reply. ``abstaining()`` returns the members that have departed: their heads do not count for or against a branch."""

    def __init__(
        self,
        swarm: Swarm,
        *,
        chain: MergeChain,
        shape: MergeShape,
        ask: Callable[[PeerId, WantRecord], Awaitable[MergeReply]],
        extend: Callable[[list[CommittedRecord]], Awaitable[None]],
        abstaining: Callable[[], Collection[PeerId]],
    ) -> None:
        self._abstaining = abstaining
        self._swarm = swarm
        self._chain = chain
        self._shape = shape
        self._signer = swarm.signer
        self._limits = swarm.limits
        self._ask = ask
        self._extend = extend
        self._hints: dict[PeerId, tuple[float, bytes]] = {}
        self._hinted = trio.Event()
        self._refused: deque[tuple[PeerId, bytes]] = deque(maxlen=HEADS_REFUSED_KEPT)

    @property
    def heads_hinted(self) -> int:
        """That are still to be looked at."""
        return len(self._hints)

    def hint(self, peer: PeerId, head: bytes, participants: float = math.inf) -> None:
        """``peer`` holds a record that may be, or lead to, a better head. It is said to count so many ``participants``,
        which is not known of a merge under way."""
        if (peer, head) in self._refused or self._chain.link_after(head) is not None:
            return
        if peer in self._hints or len(self._hints) < self._limits.members_max:
            self._hints[peer] = participants, head
            self._hinted.set()

    async def run(self) -> None:
        """Follow hints, one at a time, until cancelled: the best first, or newcomers would fetch a state that has just
        been replaced; but each peer's in its turn, or one that always tells of the best would keep us from others."""
        while True:
            while self._hints:
                for peer in sorted(self._hints, key=self._hints.__getitem__, reverse=True):
                    head = self._hints.pop(peer)[1]
                    if (
                        peer in self._swarm.heads()
                    ):  # Newcomers are told of the dead too, and each costs a timeout.
                        await self._follow(peer, head)
            self._hinted = trio.Event()
            await self._hinted.wait()

    async def _follow(self, peer: PeerId, head: bytes) -> None:
        try:
            await self._climb(peer, head)
        except RecordRefused as refused:
            self._refused.append((peer, head))
            self._swarm.report(peer, refused.code, refused.what)
        except (GossamerError, OSError):
            pass  # The peer's next heartbeat hints again.

    async def _climb(self, peer: PeerId, head: bytes) -> None:
        abstaining = self._abstaining()
        others = {other: held for other, held in self._swarm.heads().items() if other not in abstaining}
        heads = {**others, peer: head}.values()  # Of now: they move on while the branch is fetched.
        branch: list[CommittedRecord] = []
        # A thousand answers that each come just in time would keep us from all others for hours.
        with trio.move_on_after(self._limits.merge_transfer_timeout_s):
            branch = await self._fetch_branch(peer, head)
        if not branch:
            return
        link = await self._verified(branch, heads)
        if outranks(link.participants_total, head, self._chain.link.participants_total, self._chain.head):
            await self._extend(branch)
        else:
            self._refused.append((peer, head))  # Less than was advertised; what we hold can only grow.

    async def _fetch_branch(self, peer: PeerId, head: bytes) -> list[CommittedRecord]:
        """The records from one that follows ours, or the oldest that ``peer`` keeps, up to ``head``."""
        branch: list[CommittedRecord] = []
        wanted, named = head, 0
        # A newcomer has no record that an older one could lead to.
        is_new, limits = self._chain.link.is_genesis, self._limits
        most = limits.merge_records_kept if is_new else limits.merge_records_kept_max
        while self._chain.link_after(wanted) is None and len(branch) < most and named < SHARDS_NAMED_MAX:
            reply = await self._ask(peer, WantRecord(record=wanted))
            if not isinstance(reply, CommittedRecord):
                break
            if record_hash(reply.record) != wanted:
                raise RecordRefused("hash", "another record than the one asked for")
            branch.insert(0, reply)
            named += sum(len(contributor.inputs) for contributor in reply.record.contributors)
            wanted = reply.record.parent
        return branch

    async def _verified(self, branch: list[CommittedRecord], heads: Collection[bytes]) -> Link:
        """The link after ``branch``. Raises RecordRefused, or GossamerError when its root is out of reach."""
        link, followed = self._chain.link_after(branch[0].record.parent), self._is_followed(branch, heads)
        if link is None:
            kept = self._limits.merge_records_kept
            behind = branch[-1].record.height - (self._chain.link.height - 1)
            if not self._chain.link.is_genesis and max(behind, len(branch)) < kept:
                raise GossamerError("the branch is not held as far back as it leaves ours")
            if not followed:
                raise GossamerError("nobody holds the beginning of the branch, and too few are on it")
            check_rootless(branch[0], self._swarm.run, self._shape, self._signer)
        for committed in branch:
            if link is not None:
                check_committed(committed, link, self._shape, self._signer)
                if not followed and not has_majority(committed, link):
                    raise GossamerError(
                        "too few have decided about a record of the branch, and too few are on it"
                    )
            link = Link.after(committed.record)
            await trio.lowlevel.checkpoint()  # Checking signatures takes a while.
        assert link is not None
        return link

    def _is_followed(self, branch: list[CommittedRecord], heads: Collection[bytes]) -> bool:
        """Whether more ``heads`` are on ``branch`` than on ours or, where we have none, than anywhere else."""
        names = {record_hash(committed.record) for committed in branch}
        on_it = sum(head in names for head in heads)
        if self._chain.link.is_genesis:
            return 2 * on_it > sum(head != self._chain.head for head in heads)
        return on_it > sum(self._chain.get(head) is not None for head in heads)
