"""Finds the copies of the weights in an optimizer's state, and moves them with the weights.

Master weights in fp32, MADGRAD's starting point and the second sequence of a schedule-free optimizer would otherwise
pull the weights back to where they were before a merge.
"""

from __future__ import annotations

import contextlib
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor
from torch.optim import Optimizer

from gossamer.loop.ranks import local_part

COMPARED_TENSORS, COMPARED_VALUES = 32, 256
SPREAD_SHARE, ROUNDING_SHARE = 0.7, 0.01
"""A copy is this close to the weights: relative to their spread or, if they are all equal, to their size."""
STATISTICS = re.compile(r"step|momentum_buffer|exp_|square_avg|sum|mu_product")
"""The common entries that are no copies, even if they happen to equal a few weights."""

Pairs = list[tuple[Tensor, Tensor]]


class WeightCopies:
    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        self._optimizers = optimizers
        self._copies: set[tuple[int, object]] = set()
        """The index of an optimizer, and a key in the state of its parameters."""

    def find(self) -> Pairs:
        """Return each copy and its parameter. Call this early too, because a copy may drift away."""
        entries: dict[tuple[int, object], Pairs] = defaultdict(list)
        for index, parameter, key, value in self._state():
            if value.numel() == parameter.numel() and not STATISTICS.search(str(key)):
                entries[index, key].append((value, parameter))
        self._copies |= {key for key in entries.keys() - self._copies if _are_close(entries[key])}
        return [pair for key, pairs in entries.items() if key in self._copies for pair in pairs]

    def is_state_finite(self) -> bool:
        return all(bool(local_part(value).isfinite().all()) for *_, value in self._state())

    def _state(self) -> Iterator[tuple[int, Tensor, object, Tensor]]:
        for index, optimizer in enumerate(self._optimizers):
            for parameter, state in optimizer.state.items():
                if isinstance(parameter, Tensor) and isinstance(state, dict):
                    for key, value in state.items():
                        if isinstance(value, Tensor) and value.is_floating_point() and not value.is_sparse:
                            yield index, parameter, key, value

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
