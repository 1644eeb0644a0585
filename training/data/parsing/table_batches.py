"""Reads the record batches of Parquet and Arrow files, within the limit on how far compressed data may grow."""

from collections.abc import Iterable, Iterator
from typing import Any

from gossamer.training.data.growth import Growth, Overgrown, unpacked_bytes_max

ARROW_ROWS = 256


def parquet_batches(table: Any, size: int, groups: range | None = None) -> Iterator[Any]:
    """Yield the rows of a ``ParquetFile`` of ``size`` bytes, or of some of its row groups. Raises Overgrown."""
    groups = range(table.num_row_groups) if groups is None else groups
    encoded = [table.metadata.row_group(number).total_byte_size for number in groups]
    if sum(encoded) > unpacked_bytes_max(size):
        raise Overgrown
    # Every row can repeat a value that is as large as its group, and a batch is unpacked at once.
    batch_rows = min(ARROW_ROWS, int(unpacked_bytes_max(size) // max([1, *encoded])))
    repeated, rows = -sum(encoded), 0
    for batch in table.iter_batches(batch_rows, groups, use_threads=False):
        repeated, rows = repeated + _unpacked_bytes(batch), rows + batch.num_rows
        if repeated > unpacked_bytes_max(size * rows / max(1, table.metadata.num_rows)):
            raise Overgrown
        yield batch


def arrow_batches(batches: Iterable[Any], source: Any) -> Iterator[Any]:
    """Yield the ``batches`` that are being read from the open file ``source``. Raises Overgrown."""
    growth = Growth()
    for batch in batches:
        growth.add(_unpacked_bytes(batch), position=source.tell())
        yield batch


def _unpacked_bytes(batch: Any) -> int:
    return sum(map(_column_bytes, batch.columns))


def _column_bytes(column: Any) -> int:
    """A column of categories holds each text once, however many rows have it."""
    from pyarrow import compute, types

    kind = column.type.value_type if types.is_dictionary(column.type) else None
    if kind is None or not (types.is_string(kind) or types.is_large_string(kind)):
        return int(column.nbytes)
    return compute.sum(compute.binary_length(column.dictionary).take(column.indices)).as_py() or 0
