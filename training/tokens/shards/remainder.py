"""What is left of an epoch in which the data changed. No I/O.

Changed data is packed and shuffled anew. The interrupted epoch then starts over, without the *spans* that were read
before: documents, or the parts of a long one. They are recognized by the hashes of their tokens.
"""

import msgspec
import numpy as np

from gossamer.training.tokens.packing import Integers, rows_of

REPACKED_AT_ONCE = 64
"""Spans move by fewer sequences than this, so members that omit different ones can still divide the data."""


class SpanTable(msgspec.Struct, frozen=True):
    """The spans of a shard, as arrays."""

    key_bytes: bytes
    length_bytes: bytes
    row_bytes: bytes

    @classmethod
    def of(cls, keys: Integers, lengths: Integers, rows: Integers) -> SpanTable:
        return cls(
            keys.astype("<i8").tobytes(), lengths.astype("<i4").tobytes(), rows.astype("<i4").tobytes()
        )

    @property
    def keys(self) -> Integers:
        return np.frombuffer(self.key_bytes, "<i8")

    @property
    def lengths(self) -> Integers:
        return np.frombuffer(self.length_bytes, "<i4").astype(np.int64)

    @property
    def rows(self) -> Integers:
        """The sequence that each span is packed into."""
        return np.frombuffer(self.row_bytes, "<i4").astype(np.int64)


class Remainder(msgspec.Struct, frozen=True):
    epoch: int
    rewinds: int
    """It lapses when the reader goes back, because the model may then have lost what was read."""
    key_bytes: bytes

    @property
    def read_keys(self) -> Integers:
        """In ascending order."""
        return np.frombuffer(self.key_bytes, "<i8")

    def places(self, spans: SpanTable, shuffle: Integers, context: int) -> Integers:
        """Return each span's place in the reading order, or -1 if it has been read. Some places stay empty."""
        places, lengths, read = np.argsort(shuffle)[spans.rows], spans.lengths, self.read_keys
        places[np.searchsorted(read, spans.keys, "right") > np.searchsorted(read, spans.keys)] = -1
        for start in range(0, len(shuffle), REPACKED_AT_ONCE):
            room = min(REPACKED_AT_ONCE, len(shuffle) - start)
            chosen = np.flatnonzero((places >= start) & (places < start + room))
            if len(chosen) and (rows := rows_of(lengths[chosen], context)).max() < room:
                # Packing sorts by length, so the sequences are shuffled again.
                places[chosen] = start + np.argsort(shuffle[start : start + room])[rows]
        return places
