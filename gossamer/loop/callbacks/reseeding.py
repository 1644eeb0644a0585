"""Gives a member its own order of the data, in a program that has built its data loaders before it joins.

Members that divide their epochs (``division``) need the opposite: one order for all of them.
"""

import random
from collections.abc import Iterable, Iterator
from typing import Any

import numpy as np
import torch
from torch.utils.data import BatchSampler, IterableDataset, RandomSampler, Sampler, SequentialSampler

from gossamer.loop.errors import log

SEEDS = 1 << 32


def reseed(loaders: Iterable[Any], seed: int) -> None:
    """Add ``seed`` to the seeds of the global generators and of the ``loaders``.

    All ranks must pass the same ``seed``. Ranks whose seeds were equal then still get equal seeds, and others do not.
    """
    random.seed(random.getrandbits(32) + seed)
    np.random.seed((int(np.random.randint(1 << 31)) + seed) % SEEDS)
    torch.manual_seed((torch.initial_seed() + seed) % SEEDS)
    for loader in loaders:
        parts = parts_of(loader)
        for part in parts:
            _reseed_part(part, seed)
        is_stream = isinstance(getattr(loader, "dataset", None), IterableDataset)
        if is_stream or len(parts) == 1 or isinstance(getattr(loader, "batch_sampler", None), list):
            _warn_of_fixed_order("has no sampler")


def keep_order(loaders: Iterable[Any]) -> None:
    """Detach the order of the next epoch from the global generator, so that ``reseed`` does not change it."""
    for part in (part for loader in loaders for part in parts_of(loader)):
        if type(part) is RandomSampler and part.generator is None:
            part.generator = torch.Generator().manual_seed(int(torch.empty((), dtype=torch.int64).random_()))


def set_order(loaders: Iterable[Any], seed: int) -> None:
    """Make the order of the next epoch depend on ``seed`` alone, if it comes from a generator."""
    for sampler in (part for loader in loaders for part in parts_of(loader)[1:]):
        if hasattr(sampler, "generator"):
            sampler.generator = (sampler.generator or torch.Generator()).manual_seed(seed)


def _warn_of_fixed_order(cause: str) -> None:
    log.warning(
        "the training data %s, so its order cannot be changed, and members that have the same data may train on the"
        " same batches. Give each member its own data or its own shuffle seed, and pass reseed=False to SwarmCallback",
        cause,
    )


def parts_of(loader: Any) -> list[Any]:
    """Return ``loader`` and its samplers, which may be nested."""
    parts = [loader]
    for part in parts:
        for name in ("batch_sampler", "sampler"):
            inner = getattr(part, name, None)
            if inner is not None and not any(inner is known for known in parts):
                parts.append(inner)
    return parts


def _reseed_part(part: Any, seed: int) -> None:
    for name in (
        "seed",
        "initial_seed",
    ):  # DistributedSampler has the first, and accelerate's sampler the second.
        if type(own := getattr(part, name, None)) is int:
            setattr(part, name, (own + seed) % SEEDS)
    if isinstance(generator := getattr(part, "generator", None), torch.Generator):
        generator.manual_seed((generator.initial_seed() + seed) % SEEDS)
    if isinstance(part, BatchSampler) and _is_in_order(getattr(part, "sampler", None)):
        part.sampler = RotatedSampler(part.sampler, part.batch_size, seed)


def _is_in_order(sampler: Any) -> bool:
    return isinstance(sampler, SequentialSampler) or getattr(sampler, "shuffle", None) is False


class RotatedSampler(Sampler[int]):
    """Yields the batches of a sampler that does not shuffle, but starts at another one and wraps around.

    A sampler's order can have a meaning: GRPO's repeats a prompt to form a group, and a batch to reuse its rollouts.
    So every batch stays whole, the repetitions of an example stay together, and an incomplete batch stays last.
    """

    def __init__(self, sampler: Any, batch_size: int, seed: int) -> None:
        self._sampler = sampler
        self._batch_size = batch_size
        self._seed = seed
        self._has_warned = False

    def __len__(self) -> int:
        return len(self._sampler)

    def set_epoch(self, epoch: int) -> None:
        if hasattr(self._sampler, "set_epoch"):
            self._sampler.set_epoch(epoch)

    def __iter__(self) -> Iterator[int]:
        examples = list(self._sampler)
        end = len(examples) - len(examples) % self._batch_size
        starts = _possible_starts(examples[:end], self._batch_size)
        if len(starts) == 1 and end > self._batch_size and not self._has_warned:
            self._has_warned = True
            _warn_of_fixed_order("is not shuffled and repeats examples throughout an epoch")
        start = starts[self._seed % len(starts)]
        return iter(examples[start:end] + examples[:start] + examples[end:])


def _possible_starts(examples: list[int], batch_size: int) -> list[int]:
    """Return the positions at which a batch begins and no example occurs both before and after."""
    last = {example: position for position, example in enumerate(examples)}
    starts, reach = [0], 0
    for start in range(batch_size, len(examples), batch_size):
        reach = max(reach, *(last[example] for example in examples[start - batch_size : start]))
        if reach < start:
            starts.append(start)
    return starts
