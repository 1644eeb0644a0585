"""Spaces out a node's large writes, so that a long run does not wear out its disk. No I/O.

A run may write the daily budget for each day that it lasts, and a shorter run may write that of a whole day. The
intervals follow from sizes and the run's length, so there is no counter to store and the budget never runs out.
"""

DAY_S = 86_400.0
DAILY_BYTES_MIN, DAILY_BYTES_MAX, DAILY_BYTES_PER_VALUE = 100 * 10**9, 300 * 10**9, 1000
"""The automatic budget. A large model needs more to merge often, but a typical 1 TB SSD is rated for 330 GB a day."""
MERGES_SHARE, CHECKPOINTS_SHARE, BEST_MERGES_SHARE = 0.5, 0.25, 0.1
"""The rest is for the merges that are kept for a rollback, logs and small state files."""
CHECKPOINT_S_MIN = 10.0
CHECKPOINT_S_ENOUGH, SMALL_CHECKPOINT_FACTOR = 300.0, 5.0
"""More frequent checkpoints save little work, so they must be this many times cheaper than their share allows."""
OPEN_ENDED_S_MIN, OPEN_ENDED_FACTOR = 3600.0, 8.0
"""A run without an end is expected to last an hour, or this many times as long as it has so far."""


class WriteBudget:
    """``setting`` is ``disk_bytes_per_day_max``. All intervals are 0 until the run's length is known."""

    def __init__(self, setting: int = 0, trained: int = 0) -> None:
        self.setting = setting
        self._automatic_bytes = min(max(DAILY_BYTES_MIN, DAILY_BYTES_PER_VALUE * trained), DAILY_BYTES_MAX)
        self.run_s = 0.0
        """The expected duration of the whole run."""

    @property
    def daily_bytes(self) -> int:
        return self.setting or self._automatic_bytes

    def note_speed(self, steps_per_s: float, *, step: float, steps: int | None) -> None:
        """Update ``run_s``, unless nobody is training. ``steps`` is None if the run has no end."""
        if steps_per_s <= 0:
            return
        if steps is None:
            self.run_s = max(OPEN_ENDED_S_MIN, OPEN_ENDED_FACTOR * step / steps_per_s)
        else:
            self.run_s = steps / steps_per_s

    def merge_interval_s(self, size: float) -> float:
        return self._interval_s(size, MERGES_SHARE)

    def checkpoint_interval_s(self, size: float, enough_s: float = CHECKPOINT_S_ENOUGH) -> float:
        shortest_s = self._interval_s(size, CHECKPOINTS_SHARE)
        return max(shortest_s, min(enough_s, SMALL_CHECKPOINT_FACTOR * shortest_s))

    def best_merge_interval_s(self, size: float) -> float:
        return self._interval_s(size, BEST_MERGES_SHARE)

    def _interval_s(self, size: float, share: float) -> float:
        return min(self.run_s, DAY_S) * size / (share * self.daily_bytes)
