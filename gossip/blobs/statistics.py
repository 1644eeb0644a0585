"""What a shard store holds, for status and metrics."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class StoreStatistics:
    """A snapshot for status and metrics."""

    shards: int
    bytes_held: int
    """What the quota bounds, in memory alone or not."""
    quota_bytes: int
    bytes_on_disk: int
    bytes_pinned: int
    bytes_in_memory: int
    damaged: int
    """Files that failed their hash since the start."""
    evicted: int
