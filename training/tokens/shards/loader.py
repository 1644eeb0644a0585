"""Prepares shards on a background thread, a few ahead of the trainer."""

import threading
from collections.abc import Callable, Sequence
from functools import partial

from gossamer.training.data.files.remote import with_retries

WANTED_MAX, SPARE = 36, 8
"""The most shards that are prepared ahead, and the number that are kept beside the wanted ones."""


class ShardLoader[T]:
    """Thread-safe. ``prepare`` runs on one thread at a time, and an error in it is raised by ``get``."""

    def __init__(self, prepare: Callable[[int], T]) -> None:
        self._prepare = prepare
        self._changed = threading.Condition()
        self._ready: dict[int, T | Exception] = {}
        """In the order of their last use."""
        self._wanted: list[int] = []
        self._is_working = False

    def want(self, shards: Sequence[int]) -> None:
        """Prepare these shards next, instead of those that were wanted before."""
        with self._changed:
            self._wanted = list(shards[:WANTED_MAX])
            if not self._is_working and self._next() is not None:
                self._is_working = True
                threading.Thread(target=self._work, name="shards", daemon=True).start()

    def is_ready(self, shard: int) -> bool:
        return shard in self._ready

    def get(self, shard: int) -> T:
        with self._changed:
            while shard not in self._ready:
                self.want([shard, *(each for each in self._wanted if each != shard)])
                self._changed.wait()
            if isinstance(result := self._ready.pop(shard), Exception):
                raise result
            self._ready[shard] = result
            return result

    def _next(self) -> int | None:
        return next((shard for shard in self._wanted if shard not in self._ready), None)

    def _work(self) -> None:
        while True:
            with self._changed:
                if (shard := self._next()) is None:
                    self._is_working = False
                    return
            result: T | Exception
            try:
                result = with_retries(partial(self._prepare, shard))
            except Exception as error:
                result = error
            with self._changed:
                self._ready[shard] = result
                while len(self._ready) > len(self._wanted) + SPARE:
                    del self._ready[next(each for each in self._ready if each not in self._wanted)]
                self._changed.notify_all()
