"""Divides a data set that all members have among them."""

from collections.abc import Callable, Iterator

import numpy as np
from torch.utils.data import Sampler

CHUNK = 1 << 16


class SwarmSampler(Sampler[int]):
    """Yields this member's part of ``range(size)``, in a new order in each epoch.

    ``position()`` returns this member's index and the number of members. It is called for every example, so the parts
    follow the members within an epoch. All members must pass the same ``run_seed``, and all ranks of a member the same
    ``order_seed``. ``rank`` is (this rank, the number of ranks).
    """

    def __init__(
        self,
        size: int,
        position: Callable[[], tuple[int, int]],
        *,
        run_seed: int,
        order_seed: int,
        rank: tuple[int, int],
    ) -> None:
        self._position = position
        self._rank, self._ranks = rank
        self._tickets = np.random.RandomState(run_seed).permutation(
            size
        )  # Its stream is the same in all versions.
        self._order = np.random.RandomState(order_seed)

    def __len__(self) -> int:
        index, members = self._position()
        return len(range(index, len(self._tickets), members)) // self._ranks

    def __iter__(self) -> Iterator[int]:
        group = []  # Every rank must take the same number of steps.
        for example in self._own_examples():
            group.append(example)
            if len(group) == self._ranks:
                yield group[self._rank]
                group.clear()

    def _own_examples(self) -> Iterator[int]:
        order = self._order.permutation(len(self._tickets))
        for start in range(0, len(order), CHUNK):
            examples = order[start : start + CHUNK]
            for example, ticket in zip(examples.tolist(), self._tickets[examples].tolist(), strict=True):
                index, members = self._position()
                if ticket % members == index:
                    yield example
