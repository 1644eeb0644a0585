"""The data plane of a merge: a reduce-scatter followed by an all-gather.

The owners of each partition fetch it from every contributor and average it, and then every member fetches the
results. Blobs are opaque here: the host does the arithmetic.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Sequence
from weakref import WeakValueDictionary

import trio

from gossamer.common.errors import GossamerError
from gossamer.common.limits import Limits
from gossamer.gossip.merge.blob_sizes import MergeShape
from gossamer.gossip.merge.host import InputRefused, MergeHost, ResultRefused
from gossamer.gossip.merge.messages import (
    MergePlan,
    MergeRecord,
    MergeResults,
    PartitionResult,
    SignedContribution,
    Verdict,
)
from gossamer.gossip.merge.push import MergePush
from gossamer.gossip.merge.record import MergeRound, RecordRefused, owners_in, restored_height
from gossamer.gossip.merge.standings import Trust
from gossamer.gossip.messages import BlobRef
from gossamer.p2p.transport import PeerId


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
        limits: Limits,
        round_after: Callable[[bytes], MergeRound | None],
        push: MergePush | None = None,
    ) -> None:
        self._push = push
        self._local = local
        self._host = host
        self._shape = shape
        self._round_after = round_after
        self._fetches = trio.CapacityLimiter(limits.fetches_max)
        self._sums: dict[tuple[int, tuple[bytes, ...]], PartitionResult] = {}
        """Sums computed in the current round, keyed by partition and the signatures of the contributions."""
        self._sum_scope = trio.CancelScope()
        self._prefetch_scope = trio.CancelScope()
        self._result_locks: WeakValueDictionary[BlobRef, trio.Lock] = WeakValueDictionary()
        """One lock per result being fetched, so that it is not fetched twice."""

    def clear_sums(self) -> None:
        self._sums.clear()

    def offered(self, parent: bytes, own: SignedContribution) -> None:
        """Start sending the inputs of this node's contribution, if they are small."""
        if self._push is not None:
            self._push.push_inputs(parent, own)

    async def sum_owned(self, plan: MergePlan) -> MergeResults:
        """Sum the partitions that this node owns under ``plan``. The caller has validated the plan."""
        self._sum_scope.cancel()  # A new plan supersedes the previous one.
        owners_of = self._owners(plan.parent, plan.contributors)
        owned = [partition for partition, peers in owners_of.items() if self._local in peers]
        results: list[PartitionResult] = []
        missing: set[PeerId] = set()

        async def sum_one(partition: int) -> None:
            result = await self._sum(plan.parent, partition, plan.contributors, plan.timeout_s, missing)
            if result is not None:
                results.append(result)

        with trio.CancelScope() as self._sum_scope:
            async with trio.open_nursery() as nursery:
                for partition in owned:
                    nursery.start_soon(sum_one, partition)
        results.sort(key=lambda result: result.partition)
        if self._push is not None:
            self._push.push_sums(plan, results)
        return MergeResults(results=results, missing=sorted(missing))

    async def recompute(
        self, parent: bytes, partition: int, contributors: Sequence[SignedContribution], timeout_s: float
    ) -> PartitionResult | None:
        """Sum ``partition`` locally, whichever member owns it. Return None if an input is unavailable."""
        return await self._sum(parent, partition, contributors, timeout_s, set())

    async def recompute_update(
        self,
        round_: MergeRound,
        partition: int,
        contributors: Sequence[SignedContribution],
        holders: Sequence[PeerId],
        timeout_s: float,
    ) -> tuple[BlobRef, Verdict]:
        """Return the correct update and verdict of a partition in any round. Raises GossamerError.

        The inputs are fetched from ``holders`` or from their authors.
        """
        inputs, trust = self._inputs(round_, partition, contributors)
        for author, ref, _ in inputs:
            sources = [peer for peer in dict.fromkeys([*holders, author]) if peer != self._local]
            await self._fetch(ref, sources, timeout_s, volatile=True, pushed=False)
        return await self._host.judge.recompute(partition, inputs, trust)

    async def obtain(self, record: MergeRecord, holders: Sequence[PeerId], timeout_s: float) -> None:
        """Bring every result of ``record`` into the store, from its owners or ``holders``. Raises GossamerError."""
        owners_of = {} if restored_height(record) else self._owners(record.parent, record.contributors)
        failures: list[GossamerError] = []

        async def obtain_one(partition: int) -> None:
            try:
                await self._obtain(record, partition, [*owners_of.get(partition, []), *holders], timeout_s)
            except GossamerError as error:
                failures.append(error)

        async with trio.open_nursery() as nursery:
            for partition in range(len(record.results)):
                nursery.start_soon(obtain_one, partition)
        if failures:
            raise failures[0]

    def blobs_to_fetch(self, record: MergeRecord) -> list[BlobRef]:
        """Return the blobs that ``obtain`` fetches: updates if they can be applied here, otherwise full results."""
        if not self._host.holds_global_weights(record.parent):
            return list(record.results)
        return [_update(record, partition) or result for partition, result in enumerate(record.results)]

    async def prefetch(self, record: MergeRecord, timeout_s: float) -> None:
        """Fetch the results from their owners in case ``record`` is proposed. Cancels any previous prefetch."""
        self._prefetch_scope.cancel()
        with trio.CancelScope() as self._prefetch_scope, contextlib.suppress(GossamerError):
            await self.obtain(record, (), timeout_s)

    async def prefetch_updates(
        self, record: MergeRecord, holders: Sequence[PeerId], timeout_s: float
    ) -> None:
        """Fetch the updates of a committed record without applying them. Failures are left to ``obtain``."""
        others = [peer for peer in holders if peer != self._local]

        async def fetch_one(partition: int, update: BlobRef) -> None:
            async with self._result_locks.setdefault(record.results[partition], trio.Lock()):
                with contextlib.suppress(GossamerError):
                    await self._fetch(update, others, timeout_s, volatile=True, pushed=False)

        async with trio.open_nursery() as nursery:
            for partition, update in zip(record.moved, record.updates, strict=False):
                nursery.start_soon(fetch_one, partition, update)

    async def verify_and_obtain(
        self, record: MergeRecord, disputed: Collection[int], holders: Sequence[PeerId], timeout_s: float
    ) -> None:
        """Bring every result into the store, and check the record against the sums computed here.

        Raises RecordRefused for a wrong result and GossamerError for an unavailable one.
        """
        if restored_height(record):
            return await self.obtain(record, holders, timeout_s)
        for partition in disputed:
            await self._sum(record.parent, partition, record.contributors, timeout_s, set())
        for partition in record.moved:
            own = self._sums.get(_sum_key(partition, record.contributors))
            if partition in disputed and own is None:
                raise GossamerError(f"the inputs of disputed partition {partition} are unavailable")
            proposed = record.results[partition], _update(record, partition)
            if own is not None and (own.blob, own.update) != proposed:
                raise RecordRefused(
                    "equivocation", f"the record's partition {partition} is not the sum of its inputs"
                )
        await self.obtain(record, holders, timeout_s)
        for partition in record.moved:
            await self._host.check_result(record.parent, partition, record.results[partition])

    async def inspect(self, record: MergeRecord, timeout_s: float) -> dict[int, GossamerError]:
        """Fetch and validate the results of ``record``, and return the error of each partition that fails.

        A ResultRefused is the owner's fault. Any other error means that the result is unavailable.
        """
        owners_of = self._owners(record.parent, record.contributors)
        faults: dict[int, GossamerError] = {}

        async def inspect_one(partition: int) -> None:
            try:
                await self._obtain(record, partition, owners_of[partition], timeout_s)
                await self._host.check_result(record.parent, partition, record.results[partition])
            except GossamerError as error:
                faults[partition] = error

        async with trio.open_nursery() as nursery:
            for partition in record.moved:
                nursery.start_soon(inspect_one, partition)
        return faults

    def _owners(self, parent: bytes, contributors: Sequence[SignedContribution]) -> dict[int, list[PeerId]]:
        """Map each partition that ``contributors`` cover to the members that sum it.

        Without the parent's record this is a guess, which only affects whom a newcomer asks first for results.
        """
        round_ = self._round_after(parent) or MergeRound(b"", parent, 0, 0, (), 0)
        moved, names = contributors[0].moved, [contribution.peer for contribution in contributors]
        return owners_in(round_, names, moved, self._shape)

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
        self, record: MergeRecord, partition: int, holders: Sequence[PeerId], timeout_s: float
    ) -> None:
        """Bring one result into the store, by applying its update if possible and otherwise by fetching it in full.

        Raises ResultRefused if the update yields a different result, and GossamerError if both ways fail.
        """
        result, update = record.results[partition], _update(record, partition)
        holders = [peer for peer in dict.fromkeys(holders) if peer != self._local]
        pushed = self._push is not None and self._push.expects_sums(record.contributors)
        pushed &= not restored_height(record)
        async with self._result_locks.setdefault(result, trio.Lock()):
            applied = None
            if update is not None and self._host.holds_global_weights(record.parent):
                try:
                    await self._fetch(update, holders, timeout_s, volatile=True, pushed=pushed)
                    applied = await self._host.apply_update(record.parent, partition, update)
                except ResultRefused:
                    raise
                except (GossamerError, OSError):
                    pass
            if applied is None:
                await self._fetch(
                    result, holders, timeout_s, volatile=False, pushed=pushed and update is None
                )
            elif applied != result:
                raise ResultRefused(
                    "equivocation", f"the update of partition {partition} yields another result"
                )

    async def _sum(
        self,
        parent: bytes,
        partition: int,
        contributors: Sequence[SignedContribution],
        timeout_s: float,
        missing: set[PeerId],
    ) -> PartitionResult | None:
        """Return the sum of ``partition``. On failure, return None and add the peers at fault to ``missing``."""
        key = _sum_key(partition, contributors)
        if key in self._sums:
            return self._sums[key]
        unusable: set[PeerId] = set()
        index = contributors[0].moved.index(partition)

        async def pull(contribution: SignedContribution) -> None:
            peer = PeerId(contribution.peer)
            pushed = self._push is not None and self._push.expects_input(parent, contribution, index)
            try:
                await self._fetch(contribution.inputs[index], [peer], timeout_s, volatile=True, pushed=pushed)
            except GossamerError:
                unusable.add(peer)

        async with trio.open_nursery() as nursery:
            for contribution in contributors:
                if contribution.peer != self._local:
                    nursery.start_soon(pull, contribution)
        if not unusable and (round_ := self._round_after(parent)) is not None:
            inputs, trust = self._inputs(round_, partition, contributors)
            try:
                self._sums[key] = await self._host.sum_partition(parent, partition, inputs, trust)
            except InputRefused as refused:
                unusable.add(refused.peer)
            except (GossamerError, OSError):
                return None  # A local failure, such as a full disk. No peer is at fault.
        missing |= unusable
        return self._sums.get(key)

    async def _fetch(
        self, ref: BlobRef, holders: Sequence[PeerId], timeout_s: float, *, volatile: bool, pushed: bool
    ) -> None:
        """Fetch ``ref``. Raises GossamerError after ``timeout_s``, which includes the wait for a fetch slot.

        ``pushed`` is true if a holder is expected to send the blob without a request.
        """
        with trio.move_on_after(timeout_s) as deadline:
            try:
                if self._push is not None:
                    await self._push.collect(ref, holders, expected=pushed, volatile=volatile)
                async with self._fetches:
                    await self._host.fetch(ref, holders, timeout_s, volatile=volatile)
            except OSError as error:
                raise GossamerError(f"blob {ref.root.hex()[:8]} could not be stored: {error}") from error
        if deadline.cancelled_caught:
            raise GossamerError(f"blob {ref.root.hex()[:8]} did not arrive within {timeout_s:.1f} s")


def _update(record: MergeRecord, partition: int) -> BlobRef | None:
    if record.updates and partition in record.moved:
        return record.updates[record.moved.index(partition)]
    return None


def _sum_key(partition: int, contributors: Sequence[SignedContribution]) -> tuple[int, tuple[bytes, ...]]:
    return partition, tuple(contribution.signature for contribution in contributors)
