"""Retention of merge results: how long they stay pinned, what is made durable, and how the rest is recomputed.

A result is twice the size of the model, but follows from the previous result and a small update. So a result
may be lost in a power failure, as long as the update and the previous result can be recovered
(``node.weights.merging.recovery``). A restarted node recomputes what is missing.
"""

import contextlib
import itertools
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial

import outcome
import trio

from gossamer.common.errors import GossamerError
from gossamer.common.size_policy import WRITE_AHEAD_BYTES_MIN
from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.merge.messages import MergeRecord
from gossamer.gossip.merge.rounds.adopter import UPDATES_RETAINED, updates_retained
from gossamer.gossip.messages import BlobRef
from gossamer.node.estimates.write_sizes import replayed_max
from gossamer.node.weights.merging.adoption import FindRecord
from gossamer.node.weights.merging.recovery import RecoveryState
from gossamer.node.weights.merging.values import MergeValues
from gossamer.training.outer.mixing import RejectedValues
from gossamer.training.outer.state import ModelOuterState

MERGES_RETAINED = 3
"""Rotations whose results stay pinned for members that are catching up. Updates are smaller and stay longer."""
FREQUENT_MERGES_RETAINED = 6
"""The limit if merges are frequent. A newcomer needs a second or two to learn of a merge and ask for its results."""
FREQUENT_RESULTS_BYTES = 64 << 20
"""Limit on the size of those results, most of which are only in memory."""
READ_QUOTA_SHARE = 1 / 8
"""The share of the quota for old results that peers are still fetching. By default, that exceeds a whole state."""
READ_STATES_MAX = 8
"""The same limit in states, because a small model's results stay in memory."""
READERS = "readers"
CATCH_UP_PAUSE_S = 5.0
CATCH_UP_PAUSE_SHARE = 0.1
"""A peer that is catching up requests a chunk within that time or, on slow links, this share of a merge interval."""
REPLAY_PAUSE_SHARE = 0.5
"""A peer that replays merges requests whole updates at once, and then waits for the busiest of their holders."""
RIVAL = "rival"
"""Pins the partitions of a rival branch, which members pass on to each other."""
RECENT_MERGES = 2
"""Members that keep up fetch the updates of this many merges too."""
ACCEPTED_RETAINED = 2
"""Accepted records whose results stay pinned: the current one, and one that is about to replace it."""
ATTEMPT_BLOBS_MAX = 4096
"""Limit on the tracked blobs of merge attempts. Older ones stay in the store until they are evicted."""


class ResultRetention:
    """Pins and persists one node's merge results. ``initial`` is the members' shared initial state, if any."""

    def __init__(
        self, store: BlobStore, values: MergeValues, initial: ModelOuterState | None, find: FindRecord
    ) -> None:
        self._store = store
        self._find = find
        self._values = values
        self._initial = initial
        self._recovery = RecoveryState(store, values.shape)
        self._adopted_s: deque[float] = deque(maxlen=2)
        """When the last two merges were adopted, newest first."""
        self._merges_since_catch_up = RECENT_MERGES
        self._pinned_results: deque[tuple[str, Sequence[BlobRef]]] = deque()
        """The pin owner and the results of each retained merge, oldest first."""
        self._being_read: list[BlobRef] = []
        """Older results that stay pinned for their readers, newest first."""
        self._pinned_updates: deque[tuple[str, int]] = deque()
        """The pin owner and the number of shards of each merge whose updates are retained, oldest first."""
        self._accepted: deque[tuple[int, str]] = deque()
        """The height and pin owner of each accepted record that may still be decided."""
        self._accepted_serial = 0
        self._attempt_blobs: deque[tuple[bytes, BlobRef]] = deque(maxlen=ATTEMPT_BLOBS_MAX)
        self._bases: list[str] = []
        """The pin owners of the bases of the newest checkpoint, and of one that is being written."""
        self._base_serials = itertools.count()

    def track_attempt(self, parent: bytes, refs: Iterable[BlobRef | None]) -> None:
        """Track the inputs or outputs of an attempt at the round after ``parent``, to release them later."""
        self._attempt_blobs.extend((parent, ref) for ref in refs if ref is not None)

    async def _forget_attempts(self, head: bytes) -> None:
        """Release the blobs of attempts, except in the round after ``head``. Results keep old state in memory."""
        current = dict.fromkeys(ref for parent, ref in self._attempt_blobs if parent == head)
        for _, ref in self._attempt_blobs:
            if ref not in current:
                self._store.pin(ref, "tried")
        self._attempt_blobs.clear()
        self.track_attempt(head, current)
        await self.release("tried")

    def pin_accepted(self, record: MergeRecord) -> None:
        """Pin the stored results and updates of ``record`` until its round is decided."""
        self._accepted_serial += 1
        owner = f"accepted/{self._accepted_serial}"
        for ref in (*record.results, *record.updates):
            self._store.pin(ref, owner)
        self._accepted.append((record.height, owner))
        while len(self._accepted) > ACCEPTED_RETAINED:
            self._store.unpin(self._accepted.popleft()[1])

    async def decided(self, height: int, head: bytes) -> None:
        """Release everything that was attempted or accepted up to ``height``, which ``head`` has decided."""
        await self._forget_attempts(head)
        # A node that adopts late may already have accepted a record in a later round.
        while self._accepted and self._accepted[0][0] <= height:
            await self.release(self._accepted.popleft()[1])

    async def retain(self, record_hash: bytes, record: MergeRecord, inputs: Sequence[BlobRef] = ()) -> None:
        """Pin the results of an adopted merge for members that are catching up, and release the oldest.

        ``inputs`` stay as long as the updates, for members that check the sums.
        """
        self._initial = None  # It is twice the size of the model, and useless after the first merge.
        self._adopted_s.appendleft(trio.current_time())
        self._merges_since_catch_up += 1
        self._pinned_results.append(
            (self._pin(f"anchor/{record_hash.hex()}", record.results), record.results)
        )
        owner = self._pin(f"updates/{record_hash.hex()}", [*record.updates, *inputs])
        self._pinned_updates.append((owner, self._values.shape.shards_in(record.moved)))
        retained = 1 + (self._results_retained() - 1) * self._values.shape.rotation
        while len(self._pinned_results) > retained:
            await self.release_results(*self._pinned_results.popleft())
        while sum(shards for _, shards in self._pinned_updates) > self._updates_retained():
            await self.release(self._pinned_updates.popleft()[0])

    def _updates_retained(self) -> int:
        shape = self._values.shape
        return (
            updates_retained(shape) if self._store.has_spare_capacity() else UPDATES_RETAINED * shape.rotation
        )

    def _pin(self, owner: str, refs: Sequence[BlobRef]) -> str:
        for ref in refs:
            self._store.pin(ref, owner)
        return owner

    def _results_retained(self) -> int:
        """Return how many results of each partition stay pinned. Unwritten results occupy memory."""
        shape = self._values.shape
        if shape.is_frequent and self._store.has_spare_capacity():
            return max(1, min(FREQUENT_RESULTS_BYTES // sum(shape.states), FREQUENT_MERGES_RETAINED))
        return MERGES_RETAINED if self._recovery.every == 1 else 1

    async def release_results(self, owner: str, results: Sequence[BlobRef]) -> None:
        """Release the pins of ``owner``, but keep each of its ``results`` for as long as a peer is fetching it."""
        wanted = list(filter(self._store.is_being_read, dict.fromkeys([*results, *self._being_read])))
        if wanted or self._being_read:
            self._pin(owner, self._being_read)  # Those that have lost their readers are released below.
            self._store.unpin(READERS)
            self._being_read = wanted[: self._being_read_max()]
            self._pin(READERS, self._being_read)
        await self.release(owner)

    def _being_read_max(self) -> int:
        shape = self._values.shape
        fitting = READ_QUOTA_SHARE * self._store.statistics().quota_bytes / max(shape.states or shape.weights)
        return max(1, min(int(fitting), READ_STATES_MAX * shape.partitions))

    def serves_catch_up(self, interval_s: float) -> bool:
        """Return whether a peer is fetching whole results or old updates, or the last updates that follow those."""
        results = [owner for owner, _ in self._pinned_results]
        updates = [owner for owner, _ in self._pinned_updates]
        pause_s = max(CATCH_UP_PAUSE_S, CATCH_UP_PAUSE_SHARE * interval_s)
        replay_pause_s = max(pause_s, REPLAY_PAUSE_SHARE * interval_s)
        # A request counts only if its update was already old. The next merge may be due right after an adoption.
        serves_old_updates = any(
            self._store.in_demand(
                *updates[: -RECENT_MERGES - age], within_s=min(replay_pause_s, trio.current_time() - at_s)
            )
            for age, at_s in enumerate(self._adopted_s)
        )
        serves_results = self._store.in_demand(READERS, RIVAL, *results, within_s=pause_s)
        if serves_results or serves_old_updates:
            self._merges_since_catch_up = 0
            return True
        is_ending = self._merges_since_catch_up < RECENT_MERGES
        return is_ending and self._store.in_demand(*updates, within_s=pause_s)

    async def release(self, owner: str) -> None:
        # A failed deletion is no reason to repeat the whole adoption.
        with contextlib.suppress(OSError):
            await self._store.release(owner)

    async def write_ahead(self, update: BlobRef, apply: Callable[[], Awaitable[BlobRef]]) -> BlobRef:
        """Return the result of ``apply``, and meanwhile write ``update`` to disk so that ``secure`` need not wait."""
        if update.size < WRITE_AHEAD_BYTES_MIN or self._store.is_synced(update):
            return await apply()

        async def write() -> None:
            with contextlib.suppress(GossamerError, OSError):  # ``secure`` retries and reports the error.
                await self._store.sync(update)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(write)
            applied = await outcome.acapture(apply)  # This keeps its error out of an exception group.
        return applied.unwrap()

    async def secure(self, record: MergeRecord, before: MergeRecord | None) -> None:
        """Make the stored results of ``record`` recoverable, either directly or through their updates.

        ``before`` is the last adopted record, or None at genesis. Raises BlobMissing, StoreFull or OSError.
        """
        await self._store.sync(*self._needed(record, before))

    def _needed(self, record: MergeRecord, before: MergeRecord | None) -> Sequence[BlobRef]:
        if record.updates and self._holds(record.updates):
            if (before is None and self._initial is not None) or self._recovery.can_recover(record.parent):
                return record.updates
            if before is not None and self._holds(before.results):
                return [*record.updates, *before.results]
        return record.results

    async def write(self, record: MergeRecord, record_hash: bytes) -> None:
        """Make the last adopted merge recoverable. Raises BlobMissing, StoreFull or OSError."""
        await self._recovery.write(record, record_hash)

    async def keep_base(self, record: MergeRecord, record_hash: bytes) -> None:
        """Keep the last adopted merge recoverable for a new checkpoint, whose progress is measured from it."""
        needed = self._recovery.needed_for(record, record_hash)
        self._bases.append(self._pin(f"base/{next(self._base_serials)}", needed))
        if len(self._bases) > 2:
            await self.release(self._bases.pop(1))  # Its checkpoint has failed.

    async def release_bases(self, *, keep_newest: bool = False) -> None:
        while len(self._bases) > keep_newest:
            await self.release(self._bases.pop(0))

    async def load(self, record: MergeRecord) -> ModelOuterState | None:
        """Return the state after an earlier merge, or None if the store no longer has what that needs."""
        await self.restore(record)
        with contextlib.suppress(GossamerError, OSError):
            return await self.state_after(record)
        return None

    async def forget(self, results: Iterable[BlobRef]) -> None:
        """Delete those of the recomputed ``results`` that nothing pins."""
        await self.release(self._pin("worked-out", list(results)))

    async def restore(self, record: MergeRecord) -> None:
        """Recompute, if possible, the results of ``record`` that an earlier incarnation did not write."""
        records: list[MergeRecord] = []
        before: MergeRecord | None = record
        while before is not None and not self._holds(before.results):
            if (
                len(records) == replayed_max(self._values.shape)
                or not before.updates
                or not self._holds(before.updates)
            ):
                return
            records.append(before)
            committed = self._find(before.parent)
            before = None if committed is None else committed.record
        if records:
            with contextlib.suppress(GossamerError, OSError):  # The caller then fetches the results.
                base = self._initial if records[-1].height == 1 else await self.state_after(before)
                await self._replay(base, records[::-1])

    async def _replay(self, base: ModelOuterState | None, records: Sequence[MergeRecord]) -> None:
        """Apply the updates of ``records`` in order, and retain only the last results."""
        computed: dict[int, BlobRef] = {}
        for index, record in enumerate(records):
            if base is None:
                return
            for partition, update in zip(record.moved, record.updates, strict=True):
                reference = partial(self._values.measure_global, base, partition)
                computed[partition] = await self._values.apply(
                    base, partition, update, reference, warming_up=False
                )
            if index + 1 < len(records):
                base = await self.state_after(record)
                await self.forget(ref for ref in computed.values() if ref not in records[index + 1].results)

    async def state_after(self, record: MergeRecord | None) -> ModelOuterState | None:
        if record is None or not self._holds(record.results):
            return None
        state = await self._values.assemble(record)
        return None if isinstance(state, RejectedValues) else state

    def _holds(self, refs: Sequence[BlobRef]) -> bool:
        return all(map(self._store.holds, refs))
