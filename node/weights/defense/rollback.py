"""Keeps a few earlier merges on disk, and casts this node's vote to return to one of them (``merge.robust``).

All members keep the same heights, so that a majority can vote for the same merge. The list of kept merges and the vote
are stored together, and survive a restart. In a run with stewards, a decision takes the place of the votes.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Sequence

import msgspec
import structlog
import trio

from gossamer.common.errors import GossamerError
from gossamer.common.size_policy import LARGE_STATE_BYTES
from gossamer.gossip.membership.messages import RESULTS_VOTED_MAX, RollbackVote
from gossamer.gossip.merge.defense.votes import VoteCount
from gossamer.gossip.merge.merger import Merger
from gossamer.gossip.merge.messages import MergeRecord
from gossamer.gossip.merge.rules.stewards import results_digest
from gossamer.gossip.messages import BlobRef
from gossamer.gossip.stewards.messages import CancelRollBack, RollBack
from gossamer.gossip.stored_file import HASHED_JSON, StoredFile
from gossamer.node.home.folder import runtime_fix_for
from gossamer.node.mode import Mode
from gossamer.node.node import Node
from gossamer.node.peers.stewards import check_steward
from gossamer.node.status import KeptMerge, RollbackStatus

KEPT_MAX, KEPT_BYTES_MAX = 6, 4 << 30
"""Limits on the kept merges. One may exceed that size, but they use at most a quarter of the blob store's quota."""
POLL_S = 1.0

log = structlog.get_logger()


def is_kept_height(height: int, size: int) -> bool:
    """Return whether to keep a merge of ``size`` bytes: the heights 1 to 8, then 10, 12, 14, 16, 20, 24 and so on.

    Large merges take long to write, so only the multiples of 8 among those are kept.
    """
    return height % max(8 if size >= LARGE_STATE_BYTES else 1, (1 << height.bit_length()) >> 3) == 0


class _Kept(msgspec.Struct, frozen=True):
    merge: RollbackVote
    step: int
    point: int = 0


class _Stored(msgspec.Struct, frozen=True):
    kept: list[_Kept]
    vote: RollbackVote | None


class Rollbacks:
    def __init__(self, node: Node[Mode], merger: Merger, votes: VoteCount) -> None:
        self._node = node
        self._store = node.store
        self._merger = merger
        self._votes = votes
        self._stewardship = node.contact.stewardship
        self._file = StoredFile("merges/kept.json", _Stored, HASHED_JSON)
        self._kept: list[_Kept] = []
        self._lock = trio.Lock()
        self._offered_in, self._offered = trio.open_memory_channel[_Kept](0)

    async def restore(self) -> None:
        with contextlib.suppress(OSError):  # Without the list, the blobs are evicted in time.
            stored = await self._file.read(self._node.runtime.disk)
            self._kept = [kept for kept in stored.kept if all(map(self._store.holds, kept.merge.results))]
            self._votes.own_rollback = stored.vote
        for kept in self._kept:
            self._pin(kept.merge)

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(
                self._follow_stewards if self._stewardship.has_stewards else self._follow_votes
            )
            async for kept in self._offered:
                await self._keep(kept)

    def results_at(self, height: int) -> Sequence[BlobRef]:
        return next((kept.merge.results for kept in self._kept if kept.merge.height == height), ())

    async def _follow_stewards(self) -> None:
        """Request a merge for a rollback whose weights are here. Its steward withdraws one that it cannot supply."""
        while True:
            rollback, decided = self._merger.compliance.pending_rollback, self._stewardship.known.rollback
            if rollback and results_digest(self.results_at(rollback.height)) == rollback.results:
                if not self._merger.in_progress:
                    self._merger.merge_now()
            elif rollback and decided and decided.decision.steward == self._node.contact.local:
                log.warning(
                    f"the rollback is withdrawn, because this node no longer keeps merge {rollback.height}"
                )
                self._decide(None)
            with trio.move_on_after(POLL_S if rollback else math.inf):
                await self._node.changed.wait()

    async def _follow_votes(self) -> None:
        """Request a merge once a majority votes for a rollback, and withdraw this node's vote after it."""
        while True:
            vote = self._votes.own_rollback
            if vote is not None and vote.after < self._merger.chain.current_round.rollback_height:
                with contextlib.suppress(GossamerError):
                    await self.vote(None)
            elif vote is not None and self._votes.decided_rollback() and not self._merger.in_progress:
                self._merger.merge_now()
            with trio.move_on_after(POLL_S if vote else math.inf):
                await self._node.changed.wait()

    def offer(self, record: MergeRecord) -> None:
        """Start writing an adopted merge if its height is due, unless the disk is still busy with an earlier one."""
        size = sum(ref.size for ref in record.results)
        rotations, rest = divmod(record.height, self._node.spec.model_shards)
        can_be_named = self._stewardship.has_stewards or len(record.results) <= RESULTS_VOTED_MAX
        is_due = not rest and is_kept_height(rotations, size) and can_be_named
        if is_due and self._offered.statistics().tasks_waiting_receive and self._capacity(record.results):
            merge = RollbackVote(height=record.height, results=tuple(record.results), after=0)
            self._pin(merge)
            self._offered_in.send_nowait(_Kept(merge, self._node.step, record.point))

    def _capacity(self, results: Sequence[BlobRef]) -> int:
        size = sum(ref.size for ref in results)
        budget = min(max(KEPT_BYTES_MAX, size), self._store.statistics().quota_bytes // 4)
        return min(KEPT_MAX, budget // size)

    async def _keep(self, new: _Kept) -> None:
        """Write a merge, and give up the oldest ones. It is skipped if the disk has no room."""
        merge = new.merge
        async with self._lock:
            # A merge at this height or above is from an abandoned branch.
            earlier = [kept for kept in self._kept if kept.merge.height < merge.height]
            try:
                await self._store.sync(*merge.results)
            except (GossamerError, OSError) as error:
                log.debug("merge not kept", height=merge.height, reason=str(error))
                await self._release([merge])
            else:
                newest = [*earlier, new][-self._capacity(merge.results) :]
                wanted = [kept for kept in earlier if kept not in newest and self._is_wanted(kept)]
                await self._replace([*wanted[:1], *newest])

    async def free_space(self) -> bool:
        """Give up the oldest kept merge, and return whether there was one."""
        async with self._lock:
            had_any = bool(self._kept)
            await self._replace(self._kept[1:])
            return had_any

    async def vote(self, height: int | None) -> None:
        """Vote to return to the merge at ``height``, or withdraw the vote. Raises GossamerError."""
        if self._stewardship.has_stewards:
            check_steward(self._stewardship, "roll it back")
            return self._decide(height)
        async with self._lock:
            vote = None if height is None else self._vote_for(height)
            try:
                await self._save(vote)
            except OSError as error:
                raise GossamerError(
                    f"the vote was not saved: {error.strerror}", fix=runtime_fix_for(error)
                ) from error
            self._votes.own_rollback = vote
        self._node.publish_heartbeat()
        self._node.changed.notify()

    def _decide(self, height: int | None) -> None:
        if height is not None:
            kept = self._find(height)
            digest = results_digest(kept.merge.results)
            self._stewardship.decide(RollBack(height=height, point=kept.point, results=digest))
        elif self._merger.compliance.pending_rollback and (rollback := self._stewardship.known.rollback):
            self._stewardship.decide(CancelRollBack(number=rollback.decision.number))

    def _vote_for(self, height: int) -> RollbackVote:
        after = self._merger.chain.current_round.rollback_height
        return msgspec.structs.replace(self._find(height).merge, after=after)

    def _find(self, height: int) -> _Kept:
        kept = next((kept for kept in self._kept if kept.merge.height == height), None)
        if kept is None:
            heights = ", ".join(str(kept.merge.height) for kept in self._kept)
            raise GossamerError(
                f"this node has not kept merge {height}",
                why=f"it keeps the merges {heights}" if heights else "it has kept no merge so far",
                fix="list the kept merges: gossamer merge rollback",
            )
        return kept

    def status(self) -> RollbackStatus:
        votes = {restore.height: list(restore.holders) for restore in self._votes.rollbacks()}
        steps = {kept.merge.height: kept.step for kept in self._kept}
        return RollbackStatus(
            merges=[
                KeptMerge(height=height, step=steps.get(height), voters=[*votes.get(height, [])])
                for height in sorted({*steps, *votes})
            ],
            votes_needed=1 if self._stewardship.has_stewards else self._votes.rollback_quorum(),
            last_height=self._merger.chain.current_round.rollback_height,
        )

    def _is_wanted(self, kept: _Kept) -> bool:
        """Return whether a steward or any voter wants ``kept``, so that the others have time to join in."""
        if rollback := self._merger.compliance.pending_rollback:
            return rollback.height == kept.merge.height
        return any(restore.results == kept.merge.results for restore in self._votes.rollbacks())

    async def _replace(self, kept: list[_Kept]) -> None:
        dropped, self._kept = [each.merge for each in self._kept if each not in kept], kept
        await self._release(dropped)
        with contextlib.suppress(OSError):
            await self._save(self._votes.own_rollback)

    async def _save(self, vote: RollbackVote | None) -> None:
        await self._file.write(self._node.runtime.disk, _Stored(self._kept, vote))

    def _pin(self, merge: RollbackVote) -> None:
        for ref in merge.results:
            self._store.pin(ref, _owner(merge))

    async def _release(self, merges: list[RollbackVote]) -> None:
        for owner in {*map(_owner, merges)} - {_owner(kept.merge) for kept in self._kept}:
            with contextlib.suppress(OSError):
                await self._store.release(owner)


def _owner(merge: RollbackVote) -> str:
    return f"kept/{merge.height}/{merge.results[0].root.hex()}"
