"""Keeps a few earlier merges on disk for a rollback, and among them always the last good one."""

import contextlib
from collections.abc import Callable, Sequence

import msgspec
import structlog
import trio
from msgspec.structs import replace

from gossamer.common.errors import GossamerError
from gossamer.gossip.membership.messages import MERGES_VOTED_MAX, NamedMerge, RollbackVote
from gossamer.gossip.merge.defense.votes import named
from gossamer.gossip.merge.history.chain import MergeChain
from gossamer.gossip.merge.messages import MergeRecord
from gossamer.gossip.merge.rules.record import rollback_height_of
from gossamer.gossip.messages import BlobRef
from gossamer.gossip.stored_file import HASHED_JSON, StoredFile
from gossamer.node.mode import Mode
from gossamer.node.node import Node
from gossamer.node.weights.defense.kept_heights import (
    capacity_for,
    is_interim_height,
    is_kept_height,
    retained_heights,
)

UNDOS_MAX = 8
"""A steward keeps the merges from before this many changes of plan."""

log = structlog.get_logger()


class Kept(msgspec.Struct, frozen=True):
    merge: RollbackVote
    step: int
    point: int = 0
    is_interim: bool = False
    plans: tuple[str, ...] = ()
    """The hashes of the plans that a change has replaced after this merge. An undo returns to it."""


class _Stored(msgspec.Struct, frozen=True):
    kept: list[Kept]
    vote: RollbackVote | None
    good: list[NamedMerge] = []


class KeptMerges:
    """``is_wanted(kept)`` returns whether a rollback to that merge may be about to happen."""

    def __init__(self, node: Node[Mode], chain: MergeChain, *, is_wanted: Callable[[Kept], bool]) -> None:
        self._node = node
        self._store = node.store
        self._chain = chain
        self._is_wanted = is_wanted
        self._measures_curve = "curve" in node.options.measures and not node.spec.is_custom
        self._file = StoredFile("merges/kept.json", _Stored, HASHED_JSON)
        self.merges: list[Kept] = []
        self._good: list[NamedMerge] = []
        """The last few good merges. This node also votes for those that it no longer keeps, because others may."""
        self.vote: RollbackVote | None = None
        """The operator's vote, which is stored with the list."""
        self._lock = trio.Lock()
        self._offered_in, self._offered = trio.open_memory_channel[tuple[Kept, bool]](1)

    @property
    def _rollback_height(self) -> int:
        return self._chain.current_round.rollback_height

    async def restore(self) -> None:
        with contextlib.suppress(OSError):  # Without the list, the blobs are evicted in time.
            stored = await self._file.read(self._node.runtime.disk)
            self.merges = [kept for kept in stored.kept if all(map(self._store.holds, kept.merge.results))]
            self._good = stored.good
            self.vote = stored.vote
        for kept in self.merges:
            self._pin(kept.merge)

    async def run(self) -> None:
        async for kept, is_good in self._offered:
            await self._keep(kept, is_good=is_good)

    def results_at(self, height: int) -> Sequence[BlobRef]:
        return next((kept.merge.results for kept in self.merges if kept.merge.height == height), ())

    def find(self, height: int) -> Kept:
        kept = next((kept for kept in self.merges if kept.merge.height == height), None)
        if kept is None:
            heights = ", ".join(str(kept.merge.height) for kept in self.merges)
            raise GossamerError(
                f"this node has not kept merge {height}",
                why=f"it keeps the merges {heights}" if heights else "it has kept no merge so far",
                fix="list the kept merges: gossamer merge rollback",
            )
        return kept

    async def save_vote(self, height: int | None) -> None:
        """Store a vote for the merge at ``height``, or none. Raises GossamerError or OSError."""
        async with self._lock:
            vote = None if height is None else replace(self.find(height).merge, after=self._rollback_height)
            await self._save(vote)
            self.vote = vote

    def offer(self, record: MergeRecord) -> None:
        """Start writing an adopted merge if its height is due, unless the disk is still busy with an earlier one.

        A rollback is always due. Its results are on disk already, and a repair must never go back beyond it.
        """
        size = _size_of(record.results)
        rotations, rest = divmod(record.height, self._node.spec.model_shards)
        is_lasting = not rest and is_kept_height(rotations, size)
        is_interim = not rest and is_interim_height(rotations, size)
        is_due = is_lasting or is_interim or _is_rollback(record)
        queue = self._offered.statistics()
        has_room = queue.tasks_waiting_receive or (_is_rollback(record) and not queue.current_buffer_used)
        if is_due and has_room and self._capacity(record.results):
            merge = RollbackVote(height=record.height, results=tuple(record.results), after=0)
            self._pin(merge)
            kept = Kept(merge, self._node.step, record.point, is_interim=not is_lasting)
            self._offered_in.send_nowait((kept, _is_rollback(record)))

    async def keep_for_undo(self, record: MergeRecord, plan: str) -> None:
        merge = RollbackVote(height=record.height, results=tuple(record.results), after=0)
        self._pin(merge)
        async with self._lock:
            try:
                await self._store.sync(*merge.results)
            except (GossamerError, OSError) as error:
                log.warning("this node will not be able to undo the change of plan", why=str(error))
                return await self._release([merge])
            same = [kept for kept in self.merges if kept.merge == merge]
            plans = (*(each for kept in same for each in kept.plans), plan)
            others = [kept for kept in self.merges if kept.merge.height != merge.height]
            new = Kept(merge, self._node.step, record.point, plans=plans)
            await self._replace(self._retained(sorted([*others, new], key=lambda kept: kept.merge.height)))

    def before_change_of(self, plan: str) -> Kept | None:
        return next((kept for kept in reversed(self.merges) if plan in kept.plans), None)

    def _capacity(self, results: Sequence[BlobRef]) -> int:
        return capacity_for(_size_of(results), self._store.statistics().quota_bytes)

    async def _keep(self, new: Kept, *, is_good: bool) -> None:
        """Write a merge, and give up others. It is skipped if the disk has no room."""
        merge = new.merge
        async with self._lock:
            # A merge at this height or above is from an abandoned branch.
            earlier = [kept for kept in self.merges if kept.merge.height < merge.height]
            self._good = [good for good in self._good if good.height < merge.height]
            new = next((kept for kept in self.merges if kept.merge == merge and kept.plans), new)
            if sum(not kept.plans for kept in earlier) > self._capacity(merge.results):
                # The last good merge already exceeds the capacity, so make room first.
                earlier = self._retained([*earlier, new])[:-1]
                await self._replace(earlier)
                self._pin(merge)  # It may have replaced an entry with the same results.
            try:
                await self._store.sync(*merge.results)
            except (GossamerError, OSError) as error:
                log.debug("merge not kept", height=merge.height, reason=str(error))
                await self._release([merge])
            else:
                if is_good:
                    self._good = [named(merge)]
                await self._replace(self._retained([*earlier, new]))

    def _retained(self, candidates: list[Kept]) -> list[Kept]:
        """The newest merge and the last good one always stay, and so does one that members vote for.

        Until a merge is known to be good, the oldest one since the last rollback is the most likely to be.
        """
        newest = candidates[-1]
        good = self._good_among(candidates)[-1:]
        if self._measures_curve and not good:
            good = [kept for kept in candidates if kept.merge.height >= self._rollback_height][:1]
        essential = [newest, *good]
        wanted = [kept for kept in candidates if kept not in essential and self._is_wanted(kept)]
        heights = retained_heights(
            [kept.merge.height for kept in candidates],
            essential=[kept.merge.height for kept in (*essential, *wanted[:1])],
            interim=[kept.merge.height for kept in candidates if kept.is_interim],
            capacity=self._capacity(newest.merge.results),
        )
        for_undo = [kept for kept in candidates if kept.plans][-UNDOS_MAX:]
        return [kept for kept in candidates if kept.merge.height in heights or kept in for_undo]

    async def free_space(self) -> bool:
        """Give up the oldest kept merge, or the last good one if no other is left. Return whether there was one."""
        async with self._lock:
            others = [kept for kept in self.merges if kept.merge.height != self.last_good_height]
            dropped = sorted(others or self.merges, key=lambda kept: bool(kept.plans))[:1]
            await self._replace([kept for kept in self.merges if kept not in dropped])
            return bool(dropped)

    async def approve(self, heights: range) -> None:
        """Note that the kept merges at these heights are good, which may make an earlier one unnecessary."""
        async with self._lock:
            last = self._good[-1].height if self._good else 0
            new = [named(kept.merge) for kept in self.merges if last < kept.merge.height in heights]
            if new:
                self._good = [*self._good, *new][-MERGES_VOTED_MAX:]
                await self._replace(self._retained(self.merges))

    def unmeasured_before(self, height: int) -> list[int]:
        """Return the heights of the kept merges between the last good one and ``height``, newest first."""
        last = max(self._rollback_height, self._good[-1].height if self._good else 0)
        return [kept.merge.height for kept in reversed(self.merges) if last < kept.merge.height < height]

    def good_merges(self) -> list[NamedMerge]:
        return [good for good in self._good if good.height >= self._rollback_height]

    def _good_among(self, candidates: list[Kept]) -> list[Kept]:
        heights = {good.height for good in self.good_merges()}
        return [kept for kept in candidates if kept.merge.height in heights]

    @property
    def last_good_height(self) -> int | None:
        """The newest kept merge from before any spike."""
        return next((kept.merge.height for kept in reversed(self._good_among(self.merges))), None)

    async def _replace(self, kept: list[Kept]) -> None:
        dropped, self.merges = [each.merge for each in self.merges if each not in kept], kept
        await self._release(dropped)
        with contextlib.suppress(OSError):
            await self._save(self.vote)

    async def _save(self, vote: RollbackVote | None) -> None:
        await self._file.write(self._node.runtime.disk, _Stored(self.merges, vote, self._good))

    def _pin(self, merge: RollbackVote) -> None:
        for ref in merge.results:
            self._store.pin(ref, _owner(merge))

    async def _release(self, merges: list[RollbackVote]) -> None:
        for owner in {*map(_owner, merges)} - {_owner(kept.merge) for kept in self.merges}:
            with contextlib.suppress(OSError):
                await self._store.release(owner)


def _size_of(results: Sequence[BlobRef]) -> int:
    return sum(ref.size for ref in results)


def _is_rollback(record: MergeRecord) -> bool:
    return rollback_height_of(record) == record.height


def _owner(merge: RollbackVote) -> str:
    return f"kept/{merge.height}/{merge.results[0].root.hex()}"
