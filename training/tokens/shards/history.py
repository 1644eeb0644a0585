"""Notes which spans each version of a member's data had, so that a position still has a meaning when it is gone."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import msgspec
import numpy as np

from gossamer.training.data.files.notes import read_note, write_note
from gossamer.training.data.sharing import Integers, ReadingState
from gossamer.training.tokens.shards.order import ShardOrder
from gossamer.training.tokens.shards.remainder import Remainder, SpanTable

BYTES_MAX = 1 << 30
"""The notes of one version end here, at about 67 million spans. Later ones are read again if the data changes."""
VERSIONS_KEPT = 3


class DataVersion(msgspec.Struct, frozen=True):
    order: ShardOrder
    context: int
    files: int
    size: int


class VersionNotes:
    """The notes in ``folder`` on the data with this reader's ``digest``. Writing raises DataError."""

    def __init__(self, folder: Path, digest: bytes) -> None:
        self._folder = folder / digest[:8].hex()
        self._size = sum(path.stat().st_size for path in self._folder.glob("*.spans"))
        self.version = read_note(self._folder / "version", DataVersion)

    def begin(self, version: DataVersion) -> None:
        if version != self.version:
            write_note(self._folder / "version", version)
            self.version = version

    def add(self, shard: int, spans: SpanTable) -> None:
        path = self._folder / f"{shard}.spans"
        if self._size < BYTES_MAX and read_note(path, SpanTable) != spans:
            write_note(path, spans)
            self._size += path.stat().st_size

    def remainder(self) -> Remainder | None:
        return read_note(self._folder / "remainder", Remainder)

    def succeed(self, earlier: VersionNotes, state: ReadingState, *, in_any_epoch: bool = False) -> Remainder:
        """Note what is left of the epoch that was at ``state`` in the ``earlier`` version.

        With ``in_any_epoch``, it also omits what the epochs before it have read.
        """
        assert earlier.version is not None
        epoch = earlier.version.order.epoch_at(np.array(state.positions))
        read = earlier._read_keys(state, epoch, is_all=in_any_epoch and epoch > 0)
        keys = np.unique(np.concatenate([np.zeros(0, np.int64), *read]))
        remainder = Remainder(epoch, state.rewinds, keys.astype("<i8").tobytes())
        write_note(self._folder / "remainder", remainder)
        others = {path.parent for path in self._folder.parent.glob("*/version")} - {
            self._folder,
            earlier._folder,
        }
        for folder in sorted(others, key=lambda each: -each.stat().st_mtime_ns)[VERSIONS_KEPT - 2 :]:
            shutil.rmtree(folder, ignore_errors=True)
        return remainder

    def _read_keys(self, state: ReadingState, epoch: int, *, is_all: bool) -> Iterator[Integers]:
        assert self.version is not None
        order, positions, remainder = self.version.order, np.array(state.positions), self.remainder()
        if remainder and (remainder.epoch, remainder.rewinds) == (epoch, state.rewinds):
            yield remainder.read_keys
        else:
            remainder = None
        for path in self._folder.glob("*.spans"):
            if (spans := read_note(path, SpanTable)) and len(spans.rows):
                shard, count = int(path.stem), int(spans.rows.max()) + 1
                shuffle = order.shuffle(epoch, shard, count)
                places = np.argsort(shuffle)[spans.rows]
                if remainder:
                    places = remainder.places(spans, shuffle, self.version.context)
                yield spans.keys[order.is_read(positions, shard, order.slots_of(count)[places]) | is_all]
