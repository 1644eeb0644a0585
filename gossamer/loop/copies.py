"""Finds the copies of the weights in an optimizer's state, and moves them with the weights.

Master weights in fp32, MADGRAD's starting point and the second sequence of a schedule-free optimizer would otherwise
pull the weights back to where they were before a merge.
"""

import contextlib
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.optim import Optimizer

from gossamer.loop.ranks import local_part
from gossamer.loop.steps import with_inner

COMPARED_TENSORS, COMPARED_VALUES = 32, 256
SPREAD_SHARE, ROUNDING_SHARE = 0.7, 0.01
"""A copy is this close to the weights: relative to their spread or, if they are all equal, to their size."""
STATISTICS = re.compile(r"step|momentum_buffer|exp_|square_avg|sum|mu_product")
"""The common entries that are no copies, even if they happen to equal a few weights."""

Pairs = list[tuple[Tensor, Tensor]]


class WeightCopies:
    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        self._copies: WeakKeyDictionary[Optimizer, set[object]] = WeakKeyDictionary()
        """The keys of the copies in the state of each optimizer's parameters."""
        for optimizer in optimizers:
            self.add(optimizer)

    def add(self, optimizer: Optimizer) -> None:
        for each in with_inner(optimizer):
            self._copies.setdefault(each, set())

    def find(self) -> Pairs:
        """Return each copy and its parameter. Call this early too, because a copy may drift away."""
        entries: dict[tuple[Optimizer, object], Pairs] = defaultdict(list)
        for optimizer, parameter, key, value in self._state():
            if value.numel() == parameter.numel() and not STATISTICS.search(str(key)):
                entries[optimizer, key].append((value, parameter))
        found = []
        for (optimizer, key), pairs in entries.items():
            if key in self._copies[optimizer] or _are_close(pairs):
                self._copies[optimizer].add(key)
                found += pairs
        return found

    def is_state_finite(self) -> bool:
        return all(bool(local_part(value).isfinite().all()) for *_, value in self._state())

    def _state(self) -> Iterator[tuple[Optimizer, Tensor, object, Tensor]]:
        for optimizer in list(self._copies):
            for parameter, state in optimizer.state.items():
                if isinstance(parameter, Tensor) and isinstance(state, dict):
                    for key, value in state.items():
                        if isinstance(value, Tensor) and value.is_floating_point() and not value.is_sparse:
                            yield optimizer, parameter, key, value

    @contextlib.contextmanager
    def following(self) -> Iterator[None]:
        """Move the copies as far as the block moves the weights."""
        pairs = {local_part(copy).data_ptr(): (copy, weights) for copy, weights in self.find()}
        pairs = {key: pair for key, pair in pairs.items() if key != local_part(pair[1]).data_ptr()}
        _add_weights(list(pairs.values()), -1)
        try:
            yield
        finally:
            _add_weights(list(pairs.values()), 1)


def _add_weights(pairs: Pairs, sign: int) -> None:
    for copy, parameter in pairs:
        values = local_part(copy)
        values.add_(local_part(parameter).to(values.device).reshape(values.shape), alpha=sign)


def _are_close(pairs: Pairs) -> bool:
    chosen = pairs[:: max(1, len(pairs) // COMPARED_TENSORS)]
    copies, weights = (torch.cat([_some_values(pair[side]) for pair in chosen]) for side in (0, 1))
    limit = max(SPREAD_SHARE * (weights - weights.mean()).norm(), ROUNDING_SHARE * weights.norm())
    return copies.shape == weights.shape and bool((copies - weights).norm() < limit)


def _some_values(tensor: Tensor) -> Tensor:
    values = local_part(tensor).flatten()
    return values[:: max(1, len(values) // COMPARED_VALUES)].cpu().float()
