"""Point-in-time copies of vectors, made concurrently with training.

Most of a training step only reads the weights, so another thread can copy them meanwhile. Before changing the
weights, the writer finishes any copies that are still pending.
"""

from __future__ import annotations

import threading
import weakref
from collections import deque
from collections.abc import Iterable

from torch import Tensor

COPY_BLOCK = 1 << 22
"""Elements copied per lock acquisition. This bounds how long another thread waits to take part."""


class LazyCopy:
    def __init__(self, pairs: Iterable[tuple[Tensor, Tensor]]) -> None:
        self._remaining = deque(
            (destination[start : start + COPY_BLOCK], values[start : start + COPY_BLOCK])
            for destination, values in pairs
            for start in range(0, len(values), COPY_BLOCK)
        )
        self._lock = threading.Lock()

    def finish(self) -> None:
        """Block until everything is copied. Several threads may call this at once."""
        while self._remaining:
            with self._lock:
                if self._remaining:
                    destination, values = self._remaining[0]
                    destination.copy_(values)
                    # Pop only after copying: a writer may change a block once it leaves the queue.
                    self._remaining.popleft()


class PendingCopies:
    """Weak references to the pending copies of one writer's vectors. Not thread-safe."""

    def __init__(self) -> None:
        self._pending: list[weakref.ref[LazyCopy]] = []

    def begin(self, pairs: Iterable[tuple[Tensor, Tensor]]) -> LazyCopy:
        copy = LazyCopy(pairs)
        self._pending = [*(ref for ref in self._pending if ref()), weakref.ref(copy)]
        return copy

    def finish(self) -> None:
        """Complete every copy that is still referenced."""
        while self._pending:
            if copy := self._pending.pop()():
                copy.finish()
