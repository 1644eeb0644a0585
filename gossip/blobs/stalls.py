"""Detects streams that have stalled, and tells them apart from those that only wait their turn on a busy downlink."""

import contextlib
import math
from collections.abc import Iterator

import trio

from gossamer.common.idle_timeout import renew
from gossamer.common.limits import Limits

EXTEND_EVERY_S = 1.0


class StreamWatch:
    """``scope`` is cancelled when the stream counts as stalled."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self.scope = trio.CancelScope(deadline=trio.current_time() + limits.chunk_stall_s)
        self._latest_s = trio.current_time() + limits.chunk_timeout_s

    def restart(self, *, latest_s: float = math.inf) -> None:
        """Note progress on this stream. It may go on until ``latest_s``."""
        self._latest_s = min(latest_s, trio.current_time() + self._limits.chunk_timeout_s)
        self.extend()

    def extend(self) -> None:
        renew(self.scope, self._limits.chunk_stall_s, latest_s=self._latest_s)


class StallDetector:
    """A stream may be silent for ``chunk_stall_s``, or for ``chunk_timeout_s`` while data arrives on other streams."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._watches: dict[StreamWatch, None] = {}
        self._extended_s = -math.inf

    @contextlib.contextmanager
    def watch(self) -> Iterator[StreamWatch]:
        self._watches[watch := StreamWatch(self._limits)] = None
        try:
            with watch.scope:
                yield watch
        finally:
            del self._watches[watch]

    def data_arrived(self, now_s: float) -> None:
        if now_s - self._extended_s >= EXTEND_EVERY_S:
            self._extended_s = now_s
            for watch in self._watches:
                watch.extend()
