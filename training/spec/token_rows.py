"""A set of token ids, packed to fit into a run spec: a compressed bitmap in base64."""

import base64
import functools
import zlib
from collections.abc import Collection

ROWS_MAX = 1 << 15
"""So many ids of a large vocabulary take half of a spec's size limit."""
BITMAP_BYTES_MAX = 1 << 18
"""Enough for a vocabulary of two million tokens."""


def pack_rows(ids: Collection[int]) -> str:
    return _packed(tuple(ids))


@functools.lru_cache(maxsize=16)  # The planner tries the same few sets many times.
def _packed(ids: tuple[int, ...]) -> str:
    bitmap = bytearray(max(ids) // 8 + 1)
    for each in ids:
        bitmap[each // 8] |= 1 << each % 8
    return base64.b64encode(zlib.compress(bitmap, 9)).decode()


@functools.lru_cache(maxsize=4)
def unpack_rows(packed: str) -> tuple[int, ...]:
    """Return the ids in ascending order. Raises ValueError, because ``packed`` may come from a peer."""
    invalid = ValueError(f"train_rows is not a packed set of 1 to {ROWS_MAX:,} token ids: remove it")
    decompressor = zlib.decompressobj()
    try:
        bitmap = decompressor.decompress(base64.b64decode(packed, validate=True), BITMAP_BYTES_MAX + 1)
    except (zlib.error, ValueError) as error:
        raise invalid from error
    is_whole = decompressor.eof and len(bitmap) <= BITMAP_BYTES_MAX
    if not (is_whole and 0 < int.from_bytes(bitmap).bit_count() <= ROWS_MAX):
        raise invalid
    return tuple(
        8 * at + bit for at, byte in enumerate(bitmap) if byte for bit in range(8) if byte >> bit & 1
    )
