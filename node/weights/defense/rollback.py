"""Keeps a few earlier merges on disk, and casts this node's vote to return to one of them (``merge.robust``).

The list of kept merges and the operator's vote are stored together, and survive a restart. A vote for a repair is not
stored, because the next measurement renews it. In a run with stewards, a decision takes the place of the votes.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Sequence

import msgspec
import structlog
import trio
from msgspec import UNSET

from gossamer.common.errors import GossamerError
from gossamer.gossip.membership.messages import (
    MERGES_VOTED_MAX,
    RESULTS_VOTED_MAX,
    DigestVote,
    NamedMerge,
    RollbackVote,
)
from gossamer.gossip.merge.defense.votes import VoteCount, named
from gossamer.gossip.merge.merger import Merger
from gossamer.gossip.merge.messages import MergeRecord
from gossamer.gossip.merge.rules.record import MergeRound, rate_factor, rollback_height_of
from gossamer.gossip.merge.rules.stewards import results_digest
from gossamer.gossip.messages import BlobRef
from gossamer.gossip.stewards.messages import CancelRollBack, RollBack
from gossamer.gossip.stored_file import HASHED_JSON, StoredFile
from gossamer.node.home.folder import runtime_fix_for
from gossamer.node.mode import Mode
from gossamer.node.node import Node
from gossamer.node.peers.stewards import check_steward
from gossamer.node.status import KeptMerge, RollbackStatus
from gossamer.node.weights.defense.kept_merges import (
    capacity_for,
    is_interim_height,
    is_kept_height,
    retained_heights,
)

POLL_S = 1.0

log = structlog.get_logger()


class _Kept(msgspec.Struct, frozen=True):
    merge: RollbackVote
    step: int
    point: int = 0
    is_interim: bool = False


class _Stored(msgspec.Struct, frozen=True):
    kept: list[_Kept]
    vote: RollbackVote | None
    good: list[NamedMerge] = []


class Rollbacks:
    def __init__(self, node: Node[Mode], merger: Merger, votes: VoteCount) -> None:
        self._node = node
        self._store = node.store
        self._merger = merger
        self._votes = votes
        self._stewardship = node.contact.stewardship
        self._file = StoredFile("merges/kept.json", _Stored, HASHED_JSON)
        self._kept: list[_Kept] = []
        self._good: list[NamedMerge] = []
        """The last few good merges. This node also votes for those that it no longer keeps, because others may."""
        self._ordered_after: int | None = None
        self._measures_curve = "curve" in node.options.measures and not node.spec.is_custom
        self._lock = trio.Lock()
        self._offered_in, self._offered = trio.open_memory_channel[tuple[_Kept, bool]](1)

    @property
    def _round(self) -> MergeRound:
        return self._merger.chain.current_round

    async def restore(self) -> None:
        with contextlib.suppress(OSError):  # Without the list, the blobs are evicted in time.
            stored = await self._file.read(self._node.runtime.disk)
            self._kept = [kept for kept in stored.kept if all(map(self._store.holds, kept.merge.results))]
            self._good = stored.good
            self._votes.own_rollback = stored.vote
        for kept in self._kept:
            self._pin(kept.merge)

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(
                self._follow_stewards if self._stewardship.has_stewards else self._follow_votes
            )
            async for kept, is_good in self._offered:
                await self._keep(kept, is_good=is_good)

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
            is_voting = vote is not None or self.is_repairing
            if vote is not None and vote.after < self._round.rollback_height:
                with contextlib.suppress(GossamerError):
                    await self.vote(None)
            elif is_voting and self._votes.decided_rollback(self.results_at) and not self._merger.in_progress:
                self._merger.merge_now()
            with trio.move_on_after(POLL_S if is_voting else math.inf):
                await self._node.changed.wait()

    # --- keeping merges ---------------------------------------------------------------------------------------

    def offer(self, record: MergeRecord) -> None:
        """Start writing an adopted merge if its height is due, unless the disk is still busy with an earlier one.

        A rollback is always due. Its results are on disk already, and a repair must never go back beyond it.
        """
        size, has_repairs = _size_of(record.results), self._node.spec.rules.has_repairs
        rotations, rest = divmod(record.height, self._node.spec.model_shards)
        is_lasting = not rest and is_kept_height(rotations, size)
        is_interim = not rest and has_repairs and is_interim_height(rotations, size)
        is_due = is_lasting or is_interim or _is_rollback(record)
        can_be_named = has_repairs or len(record.results) <= RESULTS_VOTED_MAX
        queue = self._offered.statistics()
        has_room = queue.tasks_waiting_receive or (_is_rollback(record) and not queue.current_buffer_used)
        if is_due and can_be_named and has_room and self._capacity(record.results):
            merge = RollbackVote(height=record.height, results=tuple(record.results), after=0)
            self._pin(merge)
            kept = _Kept(merge, self._node.step, record.point, is_interim=not is_lasting)
            self._offered_in.send_nowait((kept, _is_rollback(record)))

    def _capacity(self, results: Sequence[BlobRef]) -> int:
        return capacity_for(_size_of(results), self._store.statistics().quota_bytes)

    async def _keep(self, new: _Kept, *, is_good: bool) -> None:
        """Write a merge, and give up others. It is skipped if the disk has no room."""
        merge = new.merge
        async with self._lock:
            # A merge at this height or above is from an abandoned branch.
            earlier = [kept for kept in self._kept if kept.merge.height < merge.height]
            self._good = [good for good in self._good if good.height < merge.height]
            if len(earlier) > self._capacity(merge.results):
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

    def _retained(self, candidates: list[_Kept]) -> list[_Kept]:
        """The newest merge and the last good one always stay, and so does one that members vote for.

        Until a merge is known to be good, the oldest one since the last rollback is the most likely to be.
        """
        newest = candidates[-1]
        good = self._good_among(candidates)[-1:]
        if self._measures_curve and not good:
            good = [kept for kept in candidates if kept.merge.height >= self._round.rollback_height][:1]
        essential = [newest, *good]
        wanted = [kept for kept in candidates if kept not in essential and self._is_wanted(kept)]
        heights = retained_heights(
            [kept.merge.height for kept in candidates],
            essential=[kept.merge.height for kept in (*essential, *wanted[:1])],
            interim=[kept.merge.height for kept in candidates if kept.is_interim],
            capacity=self._capacity(newest.merge.results),
        )
        return [kept for kept in candidates if kept.merge.height in heights]

    async def free_space(self) -> bool:
        """Give up the oldest kept merge, or the last good one if no other is left. Return whether there was one."""
        async with self._lock:
            others = [kept for kept in self._kept if kept.merge.height != self.last_good_height]
            dropped = (others or self._kept)[:1]
            await self._replace([kept for kept in self._kept if kept not in dropped])
            return bool(dropped)

    async def approve(self, heights: range) -> None:
        """Note that the kept merges at these heights are good, which may make an earlier one unnecessary."""
        async with self._lock:
            last = self._good[-1].height if self._good else 0
            new = [named(kept.merge) for kept in self._kept if last < kept.merge.height in heights]
            if new:
                self._good = [*self._good, *new][-MERGES_VOTED_MAX:]
                await self._replace(self._retained(self._kept))

    def unmeasured_before(self, height: int) -> list[int]:
        """Return the heights of the kept merges between the last good one and ``height``, newest first."""
        last = max(self._round.rollback_height, self._good[-1].height if self._good else 0)
        return [kept.merge.height for kept in reversed(self._kept) if last < kept.merge.height < height]

    def _good_merges(self) -> list[NamedMerge]:
        return [good for good in self._good if good.height >= self._round.rollback_height]

    def _good_among(self, candidates: list[_Kept]) -> list[_Kept]:
        heights = {good.height for good in self._good_merges()}
        return [kept for kept in candidates if kept.merge.height in heights]

    @property
    def last_good_height(self) -> int | None:
        """The newest kept merge from before any spike."""
        return next((kept.merge.height for kept in reversed(self._good_among(self._kept))), None)

    # --- voting and deciding ----------------------------------------------------------------------------------

    @property
    def is_repairing(self) -> bool:
        """True while this node votes for a repair, or a steward's repair is pending."""
        if rollback := self._merger.compliance.pending_rollback:
            return bool(rollback.repairs)
        vote = self._votes.own_repair
        return vote is not UNSET and vote.after == self._round.rollback_height

    def request_repair(self, *, is_needed: bool) -> None:
        """Ask to return to the last good merge with a lower rate, or withdraw that vote."""
        if self._stewardship.has_stewards:
            if is_needed and self._stewardship.is_steward:
                self._order_repair()
            return
        good = tuple(self._good_merges()) if is_needed else ()
        vote = DigestVote(merges=good, after=self._round.rollback_height) if good else UNSET
        if vote != self._votes.own_repair:
            self._votes.own_repair = vote
            self._node.publish_heartbeat()
            self._node.changed.notify()

    def _order_repair(self) -> None:
        """Order each repair only once, so that the operator can cancel it."""
        round_, height = self._round, self.last_good_height
        is_ordered = self._ordered_after == round_.rollback_height or self._merger.compliance.pending_rollback
        if height is not None and not is_ordered:
            self._ordered_after = round_.rollback_height
            self._decide(height, repairs=round_.repairs + 1)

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

    def _decide(self, height: int | None, *, repairs: int = 0) -> None:
        if height is not None:
            kept = self._find(height)
            digest = results_digest(kept.merge.results)
            self._stewardship.decide(
                RollBack(height=height, point=kept.point, results=digest, repairs=repairs or UNSET)
            )
        elif self._merger.compliance.pending_rollback and (rollback := self._stewardship.known.rollback):
            self._stewardship.decide(CancelRollBack(number=rollback.decision.number))

    def _vote_for(self, height: int) -> RollbackVote:
        return msgspec.structs.replace(self._find(height).merge, after=self._round.rollback_height)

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
        tallies = self._votes.rollbacks()
        votes = {target.height: peers for target, peers in tallies if not target.is_repair}
        repair_votes = {target.height: peers for target, peers in tallies if target.is_repair}
        steps = {kept.merge.height: kept.step for kept in self._kept}
        return RollbackStatus(
            merges=[
                KeptMerge(
                    height=height,
                    step=steps.get(height),
                    voters=[*votes.get(height, [])],
                    repair_voters=[*repair_votes.get(height, [])],
                )
                for height in sorted({*steps, *votes, *repair_votes})
            ],
            votes_needed=1 if self._stewardship.has_stewards else self._votes.rollback_quorum(),
            last_height=self._round.rollback_height,
            repairs=self._round.repairs,
            rate_factor=rate_factor(self._round.repairs),
        )

    def _is_wanted(self, kept: _Kept) -> bool:
        """Return whether a steward or any voter wants ``kept``, so that the others have time to join in."""
        if rollback := self._merger.compliance.pending_rollback:
            return rollback.height == kept.merge.height
        merge = named(kept.merge)
        targets = (tally.target for tally in self._votes.rollbacks())
        return any((target.height, target.digest) == (merge.height, merge.results) for target in targets)

    async def _replace(self, kept: list[_Kept]) -> None:
        dropped, self._kept = [each.merge for each in self._kept if each not in kept], kept
        await self._release(dropped)
        with contextlib.suppress(OSError):
            await self._save(self._votes.own_rollback)

    async def _save(self, vote: RollbackVote | None) -> None:
        await self._file.write(self._node.runtime.disk, _Stored(self._kept, vote, self._good))

    def _pin(self, merge: RollbackVote) -> None:
        for ref in merge.results:
            self._store.pin(ref, _owner(merge))

    async def _release(self, merges: list[RollbackVote]) -> None:
        for owner in {*map(_owner, merges)} - {_owner(kept.merge) for kept in self._kept}:
            with contextlib.suppress(OSError):
                await self._store.release(owner)


def _size_of(results: Sequence[BlobRef]) -> int:
    return sum(ref.size for ref in results)


def _is_rollback(record: MergeRecord) -> bool:
    return rollback_height_of(record) == record.height


def _owner(merge: RollbackVote) -> str:
    return f"kept/{merge.height}/{merge.results[0].root.hex()}"
