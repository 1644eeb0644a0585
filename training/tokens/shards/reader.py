"""Reads sharded sequences by the stripes of ``SharedReader``, and carries its place over to changed data."""

from collections.abc import Iterator, Sequence
from functools import lru_cache
from itertools import islice

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from gossamer.common.formatting import pluralize
from gossamer.training.data.batches.corpus import random_integers
from gossamer.training.data.read_report import log
from gossamer.training.data.sharing import Holder, Integers, ReadingState, Sequences, SharedReader
from gossamer.training.tokens.dataset import PackedBatches
from gossamer.training.tokens.shards.history import DataVersion, VersionNotes
from gossamer.training.tokens.shards.loader import WANTED_MAX
from gossamer.training.tokens.shards.order import ShardOrder
from gossamer.training.tokens.shards.remainder import Remainder
from gossamer.training.tokens.shards.sequences import ROWS_MAX, ShardedSequences

SHARDS_AHEAD, SHARDS_AHEAD_MAX = 3, 32
"""The maximum lasts a fast GPU for the 90 s in which a window arrives at 20 Mbit/s."""
LISTED_SHARDS = 6
"""A step reads from only a few shards."""


def reader_of(sequences: Sequences, *, run: bytes, peer: str) -> SharedReader:
    if isinstance(sequences, ShardedSequences):
        return ShardReader(sequences, run=run, peer=peer)
    return SharedReader(sequences, run=run, peer=peer)


class ShardReader(SharedReader):
    """``take`` waits for its shards, and raises GossamerError if they cannot be prepared."""

    def __init__(self, data: ShardedSequences, *, run: bytes, peer: str) -> None:
        super().__init__(data, run=run, peer=peer)
        self._data = data
        self._order = ShardOrder(self.digest, data.shards, data.slots)
        self._version = DataVersion(self._order, data.context, data.files, data.size)
        self._notes = VersionNotes(data.notes, self.digest) if data.notes else None
        self._noted: set[int] = set()
        self._remainder: Remainder | None = None
        self._within: tuple[int, int, int] | None = None
        self._listing = lru_cache(LISTED_SHARDS)(self._list)
        self._repacked = lru_cache(LISTED_SHARDS)(self._repack)
        data.remainder_of = lambda shard: self._repacked(shard)[1]
        if self._notes:
            self._notes.begin(self._version)

    def divide(self, sequences_per_s: float, others: Sequence[Holder]) -> None:
        if self._data.shards > 1 and (
            not sequences_per_s or self.read < min(self._data.slots, self._sizes[0])
        ):
            # The first speeds are missing or erratic, and each wrong guess costs a download.
            sequences_per_s = max([sequences_per_s, *(other.sequences_per_s for other in others)]) or 1.0
            others = [Holder(other.peer, sequences_per_s, other.silent_s) for other in others]
        super().divide(sequences_per_s, others)

    def _preferred(self, stripes: Integers, owned: Integers) -> Integers:
        """Leave the stripes next to other members' for last, because they change hands as the speeds vary."""
        if self._data.shards == 1:
            return stripes
        margin = len(owned) // 4
        low = owned[0] + margin if owned[0] else 0
        high = owned[-1] - margin if owned[-1] < self._stripes[-1] else owned[-1]
        distances = np.clip(np.maximum(low - stripes, stripes - high), 0, 2 * margin)
        return np.compress(distances == distances.min(), stripes)

    def _ranks(self, stripes: Integers, start: float) -> NDArray[np.float64]:
        """Visit blocks of adjacent stripes in the usual order, and read each block from its beginning."""
        if (length := self._data.block_stripes) == 1:
            return super()._ranks(stripes, start)
        count = len(self._stripes)
        blocks, places = np.divmod((stripes - int(start * count)) % count, length)
        # The keys of two blocks differ by more than 1 / (3 * count).
        return np.asarray(super()._ranks(blocks, 0.0) + places / (3 * count * length))

    def prepare(self, count: int) -> bool:
        if self._data.shards == 1:
            return True
        # What lies further ahead may yet go to another member.
        ahead = min(self._shards_ahead() * self._data.slots, int(self._sizes[0]) // 2)
        upcoming = list(islice(self._upcoming(count + ahead), WANTED_MAX))
        self._data.loader.want([shard for shard, _ in upcoming])
        return all(self._data.loader.is_ready(shard) for shard, distance in upcoming if distance < count)

    def _shards_ahead(self) -> int:
        """A member that has read much prepares more, so that it can go on while the next window is downloaded."""
        return min(SHARDS_AHEAD + self.read // (2 * self._data.slots), SHARDS_AHEAD_MAX)

    def _upcoming(self, count: int) -> Iterator[tuple[int, int]]:
        """Yield the shards of the next ``count`` slots, each with the number of slots before it."""
        positions, owned, distance = self.positions, self._owned, 0
        if not len(owned):
            yield self._random_shard(), 0
        while len(owned) and distance < count:
            stripe = self._next_stripe(positions, owned)
            _, shard, slots = self._order.locate(stripe, int(positions[stripe]))
            yield shard, distance
            positions[stripe] += len(slots)
            distance += len(slots)

    def _random_shard(self) -> int:
        """Go through consecutive shards, which share their downloads."""
        return (int.from_bytes(self._own_key) + self.read // self._data.slots) % self._data.shards

    def _take_at_random(self, count: int) -> Integers:
        shard = self._random_shard()
        if not (rows := len(self._data.loader.get(shard).batches)):
            shard, rows = 0, len(self._data.first.batches)
        return shard * ROWS_MAX + (random_integers(self._own_key, self.read, count) % rows).astype(np.int64)

    def _take_stripe(self, stripe: int, position: int, count: int) -> tuple[Integers, int]:
        epoch, shard, left = self._order.locate(stripe, position)
        remainder = self._remainder
        is_remainder = remainder is not None and (remainder.epoch, remainder.rewinds) == (epoch, self.rewinds)
        slots, numbers = self._listing(epoch, shard, is_remainder)
        first, end = np.searchsorted(slots, [left.start, left.stop]).tolist()
        if self._within and self._within[:2] == (stripe, position):
            first = min(end, first + self._within[2])
        last = min(end, first + count)
        reached = int(slots[last]) if last < end else left.stop
        passed, taken_there = reached - left.start, last - int(np.searchsorted(slots, reached))
        self._within = (stripe, position + passed, taken_there) if taken_there else None
        # Counting slots makes an epoch exactly ``self.count``. The empty ones of a remainder were counted before.
        self.read += last - first if is_remainder else passed
        return numbers[first:last], passed

    def _list(self, epoch: int, shard: int, is_remainder: bool) -> tuple[Integers, Integers]:
        """Return the slots and the numbers of a shard's sequences, in reading order."""
        batches, spans = self._data.loader.get(shard)
        if self._notes and shard not in self._noted:
            self._notes.add(shard, spans)
            self._noted.add(shard)
        slots = self._order.slots_of(len(batches))
        if not is_remainder:
            return slots, shard * ROWS_MAX + self._order.shuffle(epoch, shard, len(batches))
        places, _ = self._repacked(shard)
        return slots[places], ~(shard * ROWS_MAX + np.arange(len(places)))

    def _repack(self, shard: int) -> tuple[Integers, PackedBatches]:
        """Return the sequences that the remainder leaves of a shard, and their places in the reading order."""
        assert self._notes is not None
        # Only the first of several ranks restores a checkpoint.
        remainder = self._remainder = self._remainder or self._notes.remainder()
        assert remainder is not None
        batches, spans = self._data.loader.get(shard)
        shuffle = self._order.shuffle(remainder.epoch, shard, len(batches))
        places = remainder.places(spans, shuffle, self._data.context)
        return np.unique(places[places >= 0]), batches.regrouped(places)

    def left_out(self) -> str:
        return self._data.left_out()

    def state(self) -> ReadingState:
        return replace(super().state(), within=self._within)

    def take_over(self, state: ReadingState) -> None:
        """If the data has changed, whatever the earlier run has never read comes first."""
        self._resume(replace(state, read=0), in_any_epoch=True)

    def resume(self, state: ReadingState) -> None:
        self._resume(state, in_any_epoch=False)

    def _resume(self, state: ReadingState, *, in_any_epoch: bool) -> None:
        if state.digest == self.digest:
            self._within, self._remainder = state.within, self._notes.remainder() if self._notes else None
        elif self._notes and self._data.notes:
            earlier = VersionNotes(self._data.notes, state.digest)
            if earlier.version and len(state.positions) == len(earlier.version.order.sizes):
                self._remainder = remainder = self._notes.succeed(earlier, state, in_any_epoch=in_any_epoch)
                _announce(earlier.version, self._version, len(remainder.read_keys))
                positions = (remainder.epoch * self._sizes).tolist()
                state = ReadingState(self.digest, positions, state.read, state.rewinds)
        self._listing.cache_clear()
        self._repacked.cache_clear()
        super().resume(state)


def _announce(old: DataVersion, new: DataVersion, spans: int) -> None:
    changes = [
        f"{pluralize(abs(difference), noun)} {'added' if difference > 0 else 'removed'}"
        for noun, difference in (("file", new.files - old.files), ("byte", new.size - old.size))
        if difference
    ]
    log.warning(
        f"the data has changed: {', '.join(changes) or 'it was edited, or is read with other settings'}",
        note=f"this epoch continues with what is unread, and omits the {spans:,} records or passages read so far",
    )
