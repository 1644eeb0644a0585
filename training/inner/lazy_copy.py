"""Point-in-time copies of vectors, made concurrently with training.

Most of a training step only reads the weights, so another thread can copy them meanwhile. Before changing the
weights, the writer finishes any copies that are still pending.
"""

import threading
import weakref
from collections import deque
from collections.abc import Iterable

from torch import Tensor

COPY_BLOCK = 1 << 22
"""Elements copied per lock acquisition. This bounds how long another thread waits to take part."""


class LazyCopy:
    """A copy that ``is_exact`` must not include any later step, even if training has to wait for it."""

    def __init__(self, pairs: Iterable[tuple[Tensor, Tensor]], *, is_exact: bool = False) -> None:
        self.is_exact = is_exact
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

    def begin(self, pairs: Iterable[tuple[Tensor, Tensor]], *, is_exact: bool = False) -> LazyCopy:
        copy = LazyCopy(pairs, is_exact=is_exact)
        self._pending = [*(ref for ref in self._pending if ref()), weakref.ref(copy)]
        return copy

    def finish(self, *, only_exact: bool = False) -> None:
        """Complete the copies that are still referenced."""
        for ref in self._pending:
            if (copy := ref()) and (copy.is_exact or not only_exact):
                copy.finish()
