"""The results of merges that a node keeps: how long, what of them outlasts a power cut, and how the rest is had again.

Results are as large as the model twice over, and where updates travel, each follows from the results before it. So a
power cut may take them: what has to last is the update, which is small, and what the results before follow from
(``node.weights.recovery``). Whoever begins a new life works out from these what is missing.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial

import outcome
import trio
from torch import Tensor

from gossamer.common.errors import GossamerError
from gossamer.gossip.blobs.store import ShardStore
from gossamer.gossip.merge.adopter import UPDATES_KEPT
from gossamer.gossip.merge.messages import CommittedRecord, MergeRecord
from gossamer.gossip.messages import ShardRef
from gossamer.node.weights.merge_values import MergeValues
from gossamer.node.weights.recovery import WRITTEN_EVERY, Lasting
from gossamer.training.outer.mixing import Refused
from gossamer.training.outer.state import WholeState

MERGES_KEPT = 3
"""Merges whose results stay pinned: the newest and two before it, for members that catch up. Updates are smaller, and
stay for longer."""
MERGES_KEPT_MAX = 8
"""The same while somebody fetches the oldest, and the store has room for the next: over a slow line that takes longer
than merges are apart."""
ACCEPTED_KEPT = 2
"""Records accepted on one link whose results stay pinned: the one that stands, and one on its way to replace it."""
AHEAD_BYTES_MIN = 1 << 18
"""Of an update that is written while it is applied. Smaller ones are quicker all at once, when they are accepted."""
TRIED_KEPT = 4096
"""Shards of attempts at a merge that are remembered; earlier ones stay until room is needed."""


class KeptResults:
    """The results of one node's merges. ``initial``: the state that all members begin with, if they do."""

    def __init__(self, store: ShardStore, values: MergeValues, initial: WholeState | None) -> None:
        self._store = store
        self._values = values
        self._initial = initial
        self._lasting = Lasting(store, sum(values.shape.states))
        self._pinned_results: deque[str] = deque()
        self._pinned_updates: deque[str] = deque()
        self._accepted: deque[tuple[int, str]] = deque()
        """Height of records that were accepted here and may be decided, and under what their results are pinned."""
        self._accepted_serial = 0
        self._tried: deque[tuple[bytes, ShardRef]] = deque(maxlen=TRIED_KEPT)

    def tried(self, parent: bytes, refs: Iterable[ShardRef | None]) -> None:
        """These went into an attempt at the link after ``parent``, or came of it."""
        self._tried.extend((parent, ref) for ref in refs if ref is not None)

    async def _forget_attempts(self, head: bytes) -> None:
        """Drop what they left, but for those at the link after ``head``: a result keeps the state before it alive."""
        current = dict.fromkeys(ref for parent, ref in self._tried if parent == head)
        for _, ref in self._tried:
            if ref not in current:
                self._store.pin(ref, "tried")
        self._tried.clear()
        self.tried(head, current)
        await self.let_go("tried")

    def hold(self, record: MergeRecord) -> None:
        """Pin the results, as far as they are in the store, until the link is decided."""
        self._accepted_serial += 1
        owner = f"accepted/{self._accepted_serial}"
        for ref in (*record.results, *record.updates):
            self._store.pin(ref, owner)
        self._accepted.append((record.height, owner))
        while len(self._accepted) > ACCEPTED_KEPT:
            self._store.unpin(self._accepted.popleft()[1])

    async def decided(self, height: int, head: bytes) -> None:
        """The link of that height is, for ``head``: nothing that was tried or accepted on it is needed any more."""
        await self._forget_attempts(head)
        # Who takes merges over late may have given its word on a later one already.
        while self._accepted and self._accepted[0][0] <= height:
            await self.let_go(self._accepted.popleft()[1])

    async def keep(self, record_hash: bytes, record: MergeRecord) -> None:
        """Keep the results of a merge that was taken over, for those who catch up, and let go of the oldest."""
        self._initial = None  # As large as the model twice over, and of no use once a merge has followed.
        # Large ones are not all written, and those that are not take memory.
        results_kept = MERGES_KEPT if self._lasting.every == 1 else 1
        for kind, refs, pinned, most in (
            ("anchor", record.results, self._pinned_results, results_kept),
            ("updates", record.updates, self._pinned_updates, UPDATES_KEPT),
        ):
            owner = f"{kind}/{record_hash.hex()}"
            for ref in refs:
                self._store.pin(ref, owner)
            pinned.append(owner)
            while len(pinned) > most and (
                len(pinned) > MERGES_KEPT_MAX
                or not self._store.in_demand(pinned[0])
                or not self._store.is_roomy()
            ):
                await self.let_go(pinned.popleft())

    async def let_go(self, owner: str) -> None:
        """Drop what is pinned for ``owner`` alone."""
        # A disk that will not delete a file is no reason to ask for the whole merge again.
        with contextlib.suppress(OSError):
            await self._store.release(owner)

    async def write_ahead(self, update: ShardRef, apply: Callable[[], Awaitable[ShardRef]]) -> ShardRef:
        """What ``apply`` comes to, while the disk does what ``secure`` would have to wait for."""
        if update.size < AHEAD_BYTES_MIN:
            return await apply()

        async def write() -> None:
            with contextlib.suppress(
                GossamerError, OSError
            ):  # ``secure`` tries again, and says what is wrong.
                await self._store.sync(update)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(write)
            applied = await outcome.acapture(apply)  # So that its error is raised as itself, and in no group.
        return applied.unwrap()

    async def secure(self, record: MergeRecord, before: MergeRecord | None) -> None:
        """Have the results of ``record``, which are in the store, survive power loss in one form or the other.

        ``before``: the record whose results are this node's anchor, None at genesis. Raises ShardMissing, StoreFull or
        OSError.
        """
        await self._store.sync(*self._needed(record, before))

    def _needed(self, record: MergeRecord, before: MergeRecord | None) -> Sequence[ShardRef]:
        if record.updates and self._holds(record.updates):
            if (before is None and self._initial is not None) or self._lasting.reaches(record.parent):
                return record.updates
            if before is not None and self._holds(before.results):
                return [*record.updates, *before.results]
        return record.results

    async def write(self, record: MergeRecord, record_hash: bytes) -> None:
        """Have the results of the last merge survive power loss. Raises ShardMissing, StoreFull or OSError."""
        await self._lasting.write(record, record_hash)

    async def restore(
        self, record: MergeRecord, find: Callable[[bytes], CommittedRecord | None], own: Tensor
    ) -> None:
        """Work out results of ``record`` that an earlier life had no time to write, as far as that can be done here.

        ``find``: the committed record of that hash, if it is known. ``own``: flat weights of this node, the measure for
        others'.
        """
        way: list[MergeRecord] = []
        before: MergeRecord | None = record
        while before is not None and not self._holds(before.results):
            if len(way) == WRITTEN_EVERY or not before.updates or not self._holds(before.updates):
                return
            way.append(before)
            committed = find(before.parent)
            before = None if committed is None else committed.record
        if way:
            with contextlib.suppress(GossamerError, OSError):  # They are fetched then.
                base = self._initial if way[-1].height == 1 else await self._state_after(before)
                await self._work_out(base, way[::-1], own)

    async def _work_out(self, base: WholeState | None, way: Sequence[MergeRecord], own: Tensor) -> None:
        """Go ``way``, from one merge to the next, and leave nothing but what the last one came to."""
        for number, record in enumerate(way):
            if base is None:
                return
            for piece, update in zip(record.moved, record.updates, strict=True):
                own_piece = partial(self._values.pieces.cut, own, piece)
                await self._values.apply(base, piece, update, own_piece, beginner=False)
            if number + 1 < len(way):
                base = await self._state_after(record)
                for ref in record.results:
                    self._store.pin(ref, "worked-out")
                await self.let_go("worked-out")

    async def _state_after(self, record: MergeRecord | None) -> WholeState | None:
        if record is None or not self._holds(record.results):
            return None
        state = await self._values.assemble(record)
        return None if isinstance(state, Refused) else state

    def _holds(self, refs: Sequence[ShardRef]) -> bool:
        return all(map(self._store.holds, refs))
