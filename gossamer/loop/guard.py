"""Notices weights that have changed in a way that must not be merged. No I/O.

A few thousand values are copied before and after each optimizer step. They are compared later, and in bulk, so that a
step never waits for a GPU.
"""

import contextlib
import math
from collections.abc import Iterator, Sequence
from typing import Literal, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from gossamer.loop.batches import BatchFingerprint
from gossamer.loop.discovery import FoundTensor
from gossamer.loop.ranks import local_part
from gossamer.loop.weights import ModelWeights

PIECES, PIECE_VALUES = 64, 32
PENDING_MAX = 32
"""The steps that may await their comparison."""
STEPS_FACTOR, MERGE_FACTOR, DECAY = 10.0, 2.0, 0.9
"""A change between two steps is a constraint, such as clamping, up to these multiples of a recent step or merge."""
ROUNDING_SHARE, LARGE_SHARE = 0.002, 0.05
"""Sizes of changes, relative to the weights."""
SURVIVING_SHARE, JUMP_FACTOR, UNDOING_STEPS = 0.15, 3.0, 4
"""A merge is undone if less than this share of it is left after a few steps that are much longer than usual."""
VALUES_MIN = 16

Values = NDArray[np.float64]
Cause = Literal["overwritten", "undone", "not finite"]


class Finding(NamedTuple):
    cause: Cause
    after_steps: int
    """The number of optimizer steps that came before it."""
    tensors: Sequence[str] = ()
    """The names of the sampled tensors that show it."""


class _Write(NamedTuple):
    before: Values
    after: Values
    at: int
    usual_step: float


class WeightsGuard:
    """Watches the parameters that an optimizer trains. A program may change the others as it likes."""

    def __init__(self, weights: ModelWeights) -> None:
        self._weights = weights
        self._sample = _Sample(weights.trained())
        self._unreported: list[Finding] = []
        self._pending: list[tuple[int, Tensor, Tensor]] = []
        """The loop's step, and the samples from before and after an optimizer's part of it."""
        self._before: Tensor | None = None
        self._write: _Write | None = None
        self._steps = self._resets = 0
        self._step = self._tolerated = 0.0
        self.batches = BatchFingerprint()
        self._settle()

    def _settle(self) -> None:
        self._last = _values(self._sample.take())
        self._sums = {} if self._steps else self._weights.sums()

    def extend(self) -> None:
        """Also watch the parameters of an optimizer that is about to take its first step."""
        if (trained := self._weights.trained()) != self._sample.parameters:
            self._unreported = self.inspect()
            self._sample, self._write, self._before = _Sample(trained), None, None
            self._settle()

    def before_step(self) -> None:
        self._before = self._sample.take()

    def after_step(self, step: int) -> None:
        after = self._sample.take()
        self._pending.append((step, after if self._before is None else self._before, after))
        self._before = None

    @property
    def is_due(self) -> bool:
        return not self._steps or len(self._pending) >= PENDING_MAX

    @contextlib.contextmanager
    def writing(self, *, replaces: bool) -> Iterator[None]:
        """Note that the block applies a merge or, with ``replaces``, the swarm's weights. Call ``inspect`` first."""
        before = _values(self._sample.take())
        yield
        self._settle()
        size = _norm(self._last - before)
        is_measurable = size > LARGE_SHARE * _norm(self._last) or not replaces
        self._write = _Write(before, self._last, self._steps, self._step) if is_measurable else None
        self._tolerated = self._tolerated if replaces else max(self._tolerated, MERGE_FACTOR * size)

    def reset(self) -> None:
        """Forget the weights, which are about to be replaced."""
        self._unreported = []
        self._pending, self._write, self._resets = [], None, self._resets + 1
        self._settle()

    def inspect(self) -> list[Finding]:
        """Return what has gone wrong since the last call, in order."""
        pending, self._pending = self._pending, []
        findings, self._unreported = self._unreported, []
        latest = self._sample.take()
        taken = [sample.to(latest.device) for _, *pair in pending for sample in pair]
        *samples, now = _values(torch.stack([*taken, latest]))
        if not np.isfinite(now).all():
            return [Finding("not finite", self._steps, self._sample.names(~np.isfinite(now)))]
        for (step, *_), before, after in zip(pending, samples[::2], samples[1::2], strict=True):
            self.batches.add(step, after - before)
            if cause := self._inspect_step(before, after):
                changed = before != (after if cause == "undone" else self._last)
                findings.append(Finding(cause, self._steps, self._sample.names(changed)))
            self._last, self._steps = after, self._steps + 1
        sums = {} if self._steps else self._weights.sums()
        touched = [name for name, value in sums.items() if self._sums.get(name, value) != value]
        if touched or self._is_overwritten(now):
            findings.append(
                Finding("overwritten", self._steps, touched or self._sample.names(now != self._last))
            )
            self._write = None
            self._settle()
        return findings

    def _inspect_step(self, before: Values, after: Values) -> Cause | None:
        update = after - before
        size = _norm(update)
        self._step = max(size, DECAY * self._step)
        self._tolerated = max(STEPS_FACTOR * size, DECAY * self._tolerated)
        if self._is_overwritten(before):
            self._write = None
            return "overwritten"
        return "undone" if self._is_undone(after, update != 0) else None

    def _is_overwritten(self, now: Values) -> bool:
        if (size := _norm(now - self._last)) <= self._tolerated:
            return False
        # A small change that comes back after the weights were replaced is a constraint that the merge has violated.
        floor = (LARGE_SHARE if self._resets else ROUNDING_SHARE) * float(np.median(np.abs(now)))
        return size > floor * math.sqrt(len(now))

    def _is_undone(self, now: Values, stepped: NDArray[np.bool_]) -> bool:
        write = self._write
        if write is None or (steps := self._steps + 1 - write.at) > UNDOING_STEPS:
            return False
        written, left = (write.after - write.before)[stepped], (now - write.before)[stepped]
        is_jump = _norm(written - left) > JUMP_FACTOR * steps * write.usual_step
        is_gone = _norm(left) < SURVIVING_SHARE * _norm(written)
        return is_jump and is_gone and int(np.count_nonzero(written)) >= VALUES_MIN


class _Sample:
    """Short pieces of the parameters on the first one's device. One operation copies them all."""

    def __init__(self, parameters: Sequence[FoundTensor]) -> None:
        self.parameters = parameters
        plain = [each for each in parameters if type(local_part(each.tensor)) is Tensor]
        usable = [
            e for e in plain if local_part(e.tensor).numel() and e.tensor.device == plain[0].tensor.device
        ]
        # An odd stride does not pick only weights or only biases.
        chosen = usable[:: math.ceil(len(usable) / PIECES) | 1]
        self._names, self._chosen = [each.name for each in chosen], [each.tensor for each in chosen]
        self._cut_pieces()

    def names(self, marked: NDArray[np.bool_]) -> list[str]:
        """Return the tensors that the ``marked`` values of a sample come from."""
        parts = np.split(marked, np.cumsum(self._sizes, dtype=int))[:-1]
        return [name for name, part in zip(self._names, parts, strict=True) if part.any()]

    def _cut_pieces(self) -> None:
        self._addresses = [each.data_ptr() for each in self._chosen]
        groups = [_pieces(local_part(each), PIECES // len(self._chosen)) for each in self._chosen]
        self._sizes = [sum(map(len, group)) for group in groups]
        pieces = [piece for group in groups for piece in group]
        self._pieces = [piece.to(pieces[0].device) for piece in pieces] or [torch.zeros(1)]

    def take(self) -> Tensor:
        if [each.data_ptr() for each in self._chosen] != self._addresses:  # The model was moved or converted.
            self._cut_pieces()
        return torch.cat(self._pieces)


def _pieces(tensor: Tensor, count: int) -> list[Tensor]:
    """Return at most ``count`` evenly spaced views of the tensor's memory, in whatever order that is."""
    values = min(PIECE_VALUES, tensor.numel())
    count = min(count, tensor.numel() // values)
    starts = ((tensor.numel() - values) * (2 * piece + 1) // (2 * count) for piece in range(count))
    return [tensor.as_strided((values,), (1,), int(tensor.storage_offset()) + start) for start in starts]


def _values(samples: Tensor) -> Values:
    return samples.cpu().double().numpy()


def _norm(values: Values) -> float:
    return math.sqrt(np.square(values).sum())
