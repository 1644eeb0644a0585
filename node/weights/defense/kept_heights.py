"""Chooses the merges that a node keeps for a rollback. No I/O.

The choice depends on heights alone, so that all members keep the same merges and a majority can vote for one.
"""

from collections.abc import Collection, Sequence

from gossamer.common.size_policy import LARGE_STATE_BYTES

KEPT_MAX, KEPT_BYTES_MAX = 6, 4 << 30
"""Limits on the kept merges. One may exceed that size, but they use at most a quarter of the blob store's quota."""


def is_kept_height(height: int, size: int) -> bool:
    """Return whether to keep a merge of ``size`` bytes: the heights 1 to 8, then 10, 12, 14, 16, 20, 24 and so on.

    Large merges take long to write, so only the multiples of 8 among those are kept.
    """
    return height % max(8 if size >= LARGE_STATE_BYTES else 1, (1 << height.bit_length()) >> 3) == 0


def is_interim_height(height: int, size: int) -> bool:
    """Return whether a merge is at or halfway between the kept heights. Keeping it briefly makes a repair cheaper."""
    return height % max(32 if size >= LARGE_STATE_BYTES else 1, (1 << height.bit_length()) >> 4) == 0


def capacity_for(size: int, quota_bytes: int) -> int:
    """Return how many merges of ``size`` bytes a node may keep."""
    budget = min(max(KEPT_BYTES_MAX, size), quota_bytes // 4)
    return min(KEPT_MAX, budget // size)


def retained_heights(
    heights: Sequence[int], *, essential: Collection[int], interim: Collection[int], capacity: int
) -> set[int]:
    """Return those of the ascending ``heights`` to keep. The ``essential`` ones stay even beyond the ``capacity``."""
    retained = set(heights).intersection(essential)
    others = [height for height in reversed(heights) if height not in retained and height not in interim]
    return retained.union(others[: max(0, capacity - len(retained))])
