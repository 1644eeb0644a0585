"""The data plane of a merge: a reduce-scatter followed by an all-gather.

The owners of each partition fetch it from every contributor and average it, and then every member fetches the
results. Blobs are opaque here: the host does the arithmetic.
"""

import contextlib
import math
from collections.abc import Awaitable, Callable, Collection, Sequence
from functools import partial
from weakref import WeakValueDictionary

import trio

from gossamer.common.errors import GossamerError
from gossamer.gossip.merge.host import InputRefused, MergeHost, ResultRefused
from gossamer.gossip.merge.messages import (
    MergePlan,
    MergeRecord,
    MergeResults,
    PartitionResult,
    SignedContribution,
    Verdict,
)
from gossamer.gossip.merge.rules.blob_sizes import MergeShape
from gossamer.gossip.merge.rules.record import (
    MergeRound,
    RecordRefused,
    assistants_of,
    has_sums,
    input_bytes,
    owners_in,
    update_of,
)
from gossamer.gossip.merge.rules.standings import Trust
from gossamer.gossip.merge.timeouts import MergeTimeouts
from gossamer.gossip.merge.transfer.push import MergePush
from gossamer.gossip.merge.transfer.seeding import Seeding
from gossamer.gossip.merge.transfer.sources import BlobSources
from gossamer.gossip.merge.transfer.stragglers import TooLate, run_transfers
from gossamer.gossip.messages import BlobRef
from gossamer.p2p.transport import PeerId

INPUTS_AT_ONCE = 8
"""One contributor's inputs take at most half of the default ``fetches_max``, so that it cannot block the others."""
READERS_DIVIDED_MIN = 8
UPDATE_RETRIES_S = (0.5, 1.5)
"""The pauses before an update is requested again."""


class AllReduce:
    """One node's share of the all-reduce.

    ``round_after(parent)`` returns None if that record is not held. With ``push``, small blobs are sent unasked.
    """

    def __init__(
        self,
        *,
        local: PeerId,
        host: MergeHost,
        shape: MergeShape,
        sources: BlobSources,
        seeding: Seeding,
        timeouts: MergeTimeouts,
        round_after: Callable[[bytes], MergeRound | None],
        push: MergePush | None = None,
    ) -> None:
        self._push = push
        self._local = local
        self._host = host
        self._shape = shape
        self._sources = sources
        self._seeding = seeding
        self._timeouts = timeouts
        self._round_after = round_after
        self._sums: dict[tuple[int, tuple[bytes, ...]], PartitionResult] = {}
        """Sums computed in the current round, keyed by partition and the signatures of the contributions."""
        self._sum_scope = trio.CancelScope()
        self._prefetch_scope = trio.CancelScope()
        self._result_locks: WeakValueDictionary[BlobRef, trio.Lock] = WeakValueDictionary()
        """One lock per result being fetched, so that it is not fetched twice."""
        self._record_locks: WeakValueDictionary[tuple[BlobRef, ...], trio.Lock] = WeakValueDictionary()
        """A vote and an adoption may need the same results. The later one waits without a task per partition."""

    def clear_sums(self) -> None:
        self._sums.clear()

    def offered(self, parent: bytes, own: SignedContribution) -> None:
        """Start sending the inputs of this node's contribution, if they are small."""
        if self._push is not None:
            self._push.push_inputs(parent, own)

    async def sum_owned(self, plan: MergePlan) -> MergeResults:
        """Sum the partitions that this node owns under ``plan``. The caller has validated the plan."""
        self._sum_scope.cancel()  # A new plan supersedes the previous one.
        owners_of = self._owners(plan.parent, plan.contributors, plan.assistants or ())
        owned = [partition for partition, peers in owners_of.items() if self._local in peers]
        reply = MergeResults(results=[], missing=[])
        with trio.CancelScope() as self._sum_scope:
            reply = await self._sum(plan.parent, owned, plan.contributors, plan.timeout_s)
        if self._push is not None:
            self._push.push_sums(plan, reply.results)
        return reply

    async def recompute(
        self, parent: bytes, partition: int, contributors: Sequence[SignedContribution], timeout_s: float
    ) -> PartitionResult | None:
        """Sum ``partition`` locally, whichever member owns it. Return None if an input is unavailable."""
        return next(iter((await self._sum(parent, [partition], contributors, timeout_s)).results), None)

    async def recompute_update(
        self,
        round_: MergeRound,
        partition: int,
        contributors: Sequence[SignedContribution],
        holders: Sequence[PeerId],
        timeout_s: float,
    ) -> tuple[BlobRef, Verdict]:
        """Return the correct update and verdict of a partition in any round. Raises GossamerError.

        The inputs are fetched from ``holders``, or from where the owners got them.
        """
        inputs, trust = self._inputs(round_, partition, contributors)

        async def fetch_one(index: int) -> None:
            await self._sources.fetch(
                inputs[index][1], [*holders, *_input_sources(contributors[index])], timeout_s
            )

        slots = trio.CapacityLimiter(INPUTS_AT_ONCE)
        for error in (await run_transfers(range(len(inputs)), partial(_within, slots, fetch_one))).values():
            raise error
        return await self._host.judge.recompute(partition, inputs, trust)

    async def obtain(
        self,
        record: MergeRecord,
        holders: Sequence[PeerId],
        timeout_s: float,
        *,
        may_lack_updates: bool = False,
    ) -> None:
        """Bring every result of ``record`` into the store, from its owners or ``holders``. Raises GossamerError.

        A result is many times larger than its update, so it replaces that only if the holders ``may_lack_updates``.
        """
        owners_of = (
            self._owners(record.parent, record.contributors, assistants_of(record))
            if has_sums(record)
            else {}
        )

        async def obtain_one(partition: int) -> None:
            sources = [*owners_of.get(partition, []), *holders]
            await self._obtain(record, partition, sources, timeout_s, may_lack_updates=may_lack_updates)

        async with self._record_locks.setdefault(tuple(record.results), trio.Lock()):
            errors = await run_transfers(self._partitions_to_obtain(record), obtain_one)
        for error in errors.values():
            raise error

    def blobs_to_fetch(self, record: MergeRecord) -> list[BlobRef]:
        """Return the blobs that ``obtain`` fetches: updates if they can be applied here, otherwise full results."""
        if not self._host.holds_global_weights(record.parent):
            return list(record.results)
        return [update_of(record, at) or record.results[at] for at in self._partitions_to_obtain(record)]

    def _partitions_to_obtain(self, record: MergeRecord) -> list[int]:
        """The results of other shards are the parent's, so they are usually stored already."""
        moved = set(record.moved)
        return [at for at, ref in enumerate(record.results) if at in moved or not self._host.blobs.holds(ref)]

    async def prefetch(self, record: MergeRecord, timeout_s: float) -> None:
        """Fetch the results from their owners in case ``record`` is proposed. Cancels any previous prefetch."""
        self._prefetch_scope.cancel()
        with trio.CancelScope() as self._prefetch_scope:
            if has_sums(record):
                await self._obtain_from_owners(record, timeout_s)

    async def prefetch_updates(
        self, record: MergeRecord, holders: Sequence[PeerId], timeout_s: float
    ) -> None:
        """Fetch the updates of a committed record without applying them. Failures are left to ``obtain``."""

        async def fetch_one(partition: int, update: BlobRef) -> None:
            async with self._result_locks.setdefault(record.results[partition], trio.Lock()):
                await self._seeding.fetch(record, partition, update)
                with contextlib.suppress(GossamerError):
                    await self._sources.fetch(update, holders, timeout_s)

        async with trio.open_nursery() as nursery:
            for partition, update in zip(record.moved, record.updates, strict=False):
                nursery.start_soon(fetch_one, partition, update)

    async def verify_and_obtain(
        self,
        record: MergeRecord,
        disputed: Collection[int],
        holders: Sequence[PeerId],
        timeout_s: float,
        *,
        is_repeated: bool,
    ) -> None:
        """Bring every result into the store, and check the record against the sums computed here.

        If the proposal ``is_repeated``, its owners may be gone, and its acceptors may have only the results.
        Raises RecordRefused for a wrong result and GossamerError for an unavailable one.
        """
        if not has_sums(record):
            return await self.obtain(record, holders, timeout_s)
        await self._sum(
            record.parent, [p for p in record.moved if p in disputed], record.contributors, timeout_s
        )
        for partition in record.moved:
            own = self._sums.get(_sum_key(partition, record.contributors))
            if partition in disputed and own is None:
                raise GossamerError(f"the inputs of disputed partition {partition} are unavailable")
            proposed = record.results[partition], update_of(record, partition)
            if own is not None and (own.blob, own.update) != proposed:
                raise RecordRefused(
                    "equivocation", f"the record's partition {partition} is not the sum of its inputs"
                )
        await self.obtain(record, holders, timeout_s, may_lack_updates=is_repeated)
        for partition in record.moved:
            await self._host.sums.check_result(record.parent, partition, record.results[partition])

    async def inspect(self, record: MergeRecord, timeout_s: float) -> dict[int, GossamerError]:
        """Fetch and validate the results of ``record``, and return the error of each partition that fails.

        A ResultRefused is the owner's fault. Any other error means that the result is unavailable.
        """
        faults = await self._obtain_from_owners(record, timeout_s)

        async def check(partition: int) -> None:
            await self._host.sums.check_result(record.parent, partition, record.results[partition])

        return faults | await run_transfers([p for p in record.moved if p not in faults], check)

    async def _obtain_from_owners(self, record: MergeRecord, timeout_s: float) -> dict[int, GossamerError]:
        """Bring the new results into the store, and return the error of each partition that failed or was late."""
        owners_of = self._owners(record.parent, record.contributors, assistants_of(record))
        size = sum(ref.size for ref in self.blobs_to_fetch(record))
        remote = [partition for partition, peers in owners_of.items() if self._local not in peers]

        async def obtain_one(partition: int) -> None:
            owners, fallback = self._divide_readers(record, owners_of[partition])
            await self._obtain(record, partition, owners, timeout_s, fallback)

        errors = await run_transfers(
            remote, obtain_one, lambda at, taken_s: self._timeouts.grace_s(owners_of[at], size, taken_s)
        )
        for partition, error in errors.items():
            for owner in owners_of[partition] if isinstance(error, TooLate) else ():
                self._sources.note_straggler(owner)
        return errors | await run_transfers([at for at in owners_of if at not in remote], obtain_one)

    def _divide_readers(self, record: MergeRecord, owners: list[PeerId]) -> tuple[list[PeerId], list[PeerId]]:
        """Return the owners to ask first, and the others. By chance, one could get most of many readers."""
        readers = [each.peer for each in record.contributors if each.peer not in owners]
        if len(readers) < READERS_DIVIDED_MIN or self._local not in readers:
            return owners, []
        candidates = self._sources.well_placed(owners) or owners
        first = candidates[readers.index(self._local) % len(candidates)]
        return [first], [owner for owner in owners if owner != first]

    def _owners(
        self, parent: bytes, contributors: Sequence[SignedContribution], assistants: Sequence[str]
    ) -> dict[int, list[PeerId]]:
        """Map each partition that ``contributors`` cover to the members that sum it.

        Without the parent's record this is a guess, which only affects whom a newcomer asks first for results.
        """
        round_ = self._round_after(parent) or MergeRound(b"", parent, 0, 0, (), 0)
        return owners_in(round_, contributors, self._shape, assistants)

    def _inputs(
        self, round_: MergeRound, partition: int, contributors: Sequence[SignedContribution]
    ) -> tuple[list[tuple[PeerId, BlobRef, int]], list[Trust]]:
        """Return the (author, blob, capped weight) inputs of a sum and, in a robust run, the trust in their authors."""
        shape = self._shape
        weights, trust = self._shape.rules.weighting.for_sum(
            contributors,
            round_.members,
            round_.standings,
            are_updates=shape.uses_updates(first=round_.is_genesis),
        )
        index = contributors[0].moved.index(partition)
        inputs = [
            (PeerId(contribution.peer), contribution.inputs[index], weight)
            for contribution, weight in zip(contributors, weights, strict=True)
        ]
        return inputs, trust if shape.rules.robust else []

    async def _obtain(
        self,
        record: MergeRecord,
        partition: int,
        holders: Sequence[PeerId],
        timeout_s: float,
        fallback: Sequence[PeerId] = (),
        *,
        may_lack_updates: bool = False,
    ) -> None:
        """Bring one result into the store, by applying its update if possible and otherwise by fetching it in full.

        Raises ResultRefused if the update yields a different result, and GossamerError if it is unavailable.
        """
        result, update = record.results[partition], update_of(record, partition)
        pushed = has_sums(record) and self._push is not None and self._push.expects_sums(record.contributors)
        async with self._result_locks.setdefault(result, trio.Lock()):
            applied = None
            with trio.move_on_after(timeout_s) as deadline:
                if update is not None and self._host.holds_global_weights(record.parent):
                    await self._seeding.fetch(record, partition, update)
                for pause_s in (0.0, *UPDATE_RETRIES_S):
                    if update is None or applied or not self._host.holds_global_weights(record.parent):
                        break
                    if pause_s:
                        await trio.sleep(pause_s)
                    applied = await self._apply(
                        record.parent, partition, update, holders, fallback, pushed=pushed
                    )
            is_applicable = update is not None and self._host.holds_global_weights(record.parent)
            if deadline.cancelled_caught or (applied is None and is_applicable and not may_lack_updates):
                raise GossamerError(f"the update of partition {partition} did not arrive in time")
            if applied is None:
                pushed &= update is None
                await self._sources.fetch(result, holders, timeout_s, fallback, volatile=False, pushed=pushed)
            elif applied != result:
                raise ResultRefused(
                    "equivocation", f"the update of partition {partition} yields another result"
                )

    async def _apply(
        self,
        parent: bytes,
        partition: int,
        update: BlobRef,
        holders: Sequence[PeerId],
        fallback: Sequence[PeerId],
        *,
        pushed: bool,
    ) -> BlobRef | None:
        """Fetch and apply an update. Return its result, or None on a failure. Raises ResultRefused."""
        try:
            await self._sources.fetch(update, holders, math.inf, fallback, pushed=pushed)
            return await self._host.sums.apply_update(parent, partition, update)
        except ResultRefused:
            raise
        except GossamerError, OSError:
            return None

    async def _sum(
        self,
        parent: bytes,
        partitions: Sequence[int],
        contributors: Sequence[SignedContribution],
        timeout_s: float,
    ) -> MergeResults:
        """Return the sums of ``partitions`` that can be computed, and the peers at fault for the others."""
        keys = {partition: _sum_key(partition, contributors) for partition in partitions}
        wanted = [partition for partition, key in keys.items() if key not in self._sums]
        missing = await self._fetch_inputs(parent, wanted, contributors, timeout_s) if wanted else set()

        async def sum_one(round_: MergeRound, partition: int) -> None:
            inputs, trust = self._inputs(round_, partition, contributors)
            try:
                self._sums[keys[partition]] = await self._host.sums.sum_partition(
                    parent, partition, inputs, trust
                )
            except InputRefused as refused:
                missing.add(refused.peer)
            except GossamerError, OSError:
                pass  # A local failure, such as a full disk. No peer is at fault.

        if not missing and (round_ := self._round_after(parent)) is not None:
            async with trio.open_nursery() as nursery:
                for partition in wanted:
                    nursery.start_soon(sum_one, round_, partition)
        results = [self._sums[key] for key in keys.values() if key in self._sums]
        return MergeResults(results=results, missing=sorted(missing))

    async def _fetch_inputs(
        self,
        parent: bytes,
        partitions: Sequence[int],
        contributors: Sequence[SignedContribution],
        timeout_s: float,
    ) -> set[PeerId]:
        """Fetch the other members' inputs to ``partitions``, and return those whose inputs failed or were late."""
        others = {PeerId(each.peer): each for each in contributors if each.peer != self._local}
        indices, size = list(map(contributors[0].moved.index, partitions)), input_bytes(contributors)

        async def fetch_in_turn(contribution: SignedContribution, lane: int) -> None:
            first, *fallback = _input_sources(contribution)
            for index in indices[lane::INPUTS_AT_ONCE]:
                pushed = self._push is not None and self._push.expects_input(parent, contribution, index)
                await self._sources.fetch(
                    contribution.inputs[index], [first], timeout_s, fallback, pushed=pushed
                )

        async def fetch_all(peer: PeerId) -> None:
            lanes = range(min(len(indices), INPUTS_AT_ONCE))
            for error in (await run_transfers(lanes, partial(fetch_in_turn, others[peer]))).values():
                raise error

        def grace_s(peer: PeerId, taken_s: float) -> float:
            self._timeouts.observe_inputs(taken_s)
            return self._timeouts.grace_s(_input_sources(others[peer])[:1], size, taken_s)

        errors = await run_transfers(others, fetch_all, grace_s, done=len(contributors) - len(others))
        for peer, error in errors.items():
            if isinstance(error, TooLate):
                self._sources.note_straggler(_input_sources(others[peer])[0])
        return set(errors)


async def _within(slots: trio.CapacityLimiter, transfer: Callable[[int], Awaitable[None]], key: int) -> None:
    async with slots:
        await transfer(key)


def _input_sources(contribution: SignedContribution) -> list[PeerId]:
    return [PeerId(peer) for peer in (contribution.holder, contribution.peer) if peer]


def _sum_key(partition: int, contributors: Sequence[SignedContribution]) -> tuple[int, tuple[bytes, ...]]:
    return partition, tuple(contribution.signature for contribution in contributors)
