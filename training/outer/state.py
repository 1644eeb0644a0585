"""What members hold alike between two merges, and how little has to travel from one to the next.

Owns the state of a Nesterov outer step, anchor and momentum, as bytes that are hashed and fetched, and the way from one
state to the next by an update: the members' average pseudo-gradient, in a codec. Everybody decodes the same bytes and
takes the same step, so states stay equal bit for bit however much the codec leaves out. What it leaves out is not lost:
a member keeps it in its live weights, as a distance from the anchor of which the next contribution tells again, and an
owner adds it to its next sum (``training.outer.partition_sums``).

Relies on: ``training.outer.optimizers`` for the step. Never knows who the members are.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from gossamer.common.buffers import Data
from gossamer.training import kernels
from gossamer.training.codecs.codec import BlockCodec, bytes_of, memory_of
from gossamer.training.codecs.plain import FP32
from gossamer.training.codecs.registry import UPDATE_WIRES
from gossamer.training.codecs.streaming import Encoded, stretches
from gossamer.training.kernels import OuterStep, Values, plain
from gossamer.training.layout import ParameterLayout
from gossamer.training.moments import Tally
from gossamer.training.outer.mixing import Refused, decoded
from gossamer.training.outer.optimizers import nesterov
from gossamer.training.outer.partitions import Pieces
from gossamer.training.pooled_tensors import room_for
from gossamer.training.spec.sections import NesterovSpec, OuterSpec, PairsSpec, PlainOuterSpec

CHUNK = 1 << 15
"""Values that a step is taken with at a time, so that what is in between stays in the cache."""


@dataclass(frozen=True, slots=True, eq=False)
class OuterState:
    """The anchor of a piece of the model, and the momentum with which it moves; flat fp32 CPU tensors."""

    anchor: Tensor
    momentum: Tensor
    passed: float = 0.0
    """The share of the run's merge points that lie behind it: of all members alike, but not in its bytes."""
    memory: Tensor | None = None
    """Both vectors, one after the other, where they lie so."""

    @classmethod
    def empty(cls, count: int) -> OuterState:
        """Room for ``count`` values of each, in one stretch of memory."""
        memory = room_for(2 * count)
        return cls(memory[:count], memory[count:], memory=memory)

    def become(self, step: OuterStep, tally: Tally | None = None) -> OuterState:
        """Fill this room with what ``step`` comes to; ``tally`` counts the anchor."""
        if kernels.available():
            kernels.nesterov(step, self.anchor, self.momentum, None if tally is None else tally.counter)
            return self
        delta = plain(step.delta)
        for start in range(0, len(delta), CHUNK):
            at = slice(start, start + CHUNK)
            self.anchor[at], self.momentum[at] = nesterov(
                step.parent[at],
                step.parent[at] - delta[at],
                step.momentum[at],
                rate=step.rate,
                memory=step.memory,
            )
        if tally is not None:
            tally.add(self.anchor)
        return self

    def anchor_at(self, at: slice) -> Tensor:
        """A stretch of its anchor."""
        return self.anchor[at]

    def part(self, at: slice) -> OuterState:
        """Some of its values: a view."""
        return OuterState(self.anchor[at], self.momentum[at], self.passed)

    def parts(self) -> Iterator[tuple[slice, OuterState]]:
        """All of them, a stretch at a time."""
        return ((at, self.part(at)) for at in stretches(len(self.anchor)))

    def whole(self) -> OuterState:
        """Itself."""
        return self


class NextState:
    """The state that ``update`` leads to from ``before``, which takes no memory until it is wanted whole.

    It can be hashed, judged and put under the live weights without that. Once it is whole it lets go of ``before``, so
    a model goes from one state to the next with a piece to spare. May be used by several threads.
    """

    def __init__(self, updates: Updates, before: OuterState, update: Encoded) -> None:
        self._updates = updates
        self._known: OuterState | tuple[OuterState, Encoded] = before, update
        self._working = threading.Lock()

    def parts(self, tally: Tally) -> Iterator[tuple[slice, OuterState]]:
        """Of one that is not whole yet, a stretch at a time, each good until the next is asked for.

        ``tally`` counts the anchor. Raises ValueError as the update's bytes do."""
        assert not isinstance(self._known, OuterState)
        before, update = self._known
        room = None
        for at, part in before.parts():
            if room is None or len(room.anchor) != len(part.anchor):
                room = OuterState.empty(len(part.anchor))
            room.become(self._updates.step(part, update.part(at)), tally)
            yield at, room

    def anchor_at(self, at: slice) -> Tensor | OuterStep:
        """A stretch of its anchor, or the step that leads there."""
        if isinstance(known := self._known, OuterState):
            return known.anchor[at]
        before, update = known
        return self._updates.step(before.part(at), update.part(at))

    def whole(self) -> OuterState:
        """In memory of its own."""
        with self._working:
            if not isinstance(self._known, OuterState):
                before, update = self._known
                after = OuterState.empty(len(before.anchor))
                for at, part in before.parts():
                    after.part(at).become(self._updates.step(part, update.part(at)))
                self._known = after
            return self._known


@dataclass(frozen=True, slots=True, eq=False)
class WholeState:
    """The state of a whole model, piece by piece, in the memory of the shards that hold it."""

    pieces: tuple[OuterState | NextState, ...]
    passed: float = 0.0
    """As of an OuterState."""

    @classmethod
    def at_rest(cls, parts: Sequence[Tensor]) -> WholeState:
        """That of weights which no merge has moved yet."""
        pieces = tuple(OuterState.empty(len(part)) for part in parts)
        for piece, part in zip(pieces, parts, strict=True):
            piece.anchor.copy_(part)
            piece.momentum.zero_()
        return cls(pieces)

    def piece(self, number: int) -> OuterState:
        """One of them, worked out if it was not: no work for an event loop."""
        return replace(self.pieces[number].whole(), passed=self.passed)

    def anchors(self) -> list[Tensor]:
        """Those of all pieces, worked out likewise."""
        return [piece.whole().anchor for piece in self.pieces]

    @property
    def anchor(self) -> Tensor:
        """Flat weights of the whole model: a copy, as large as all pieces."""
        return torch.cat(self.anchors())


def updates_of(spec: OuterSpec) -> Updates | None:
    """How a run's merges move by updates; None where each averages weights."""
    match spec:
        case PlainOuterSpec() | PairsSpec():
            return None
        case NesterovSpec():
            return Updates(UPDATE_WIRES[spec.wire], spec.rate, spec.momentum, spec.warmup)


def streams(spec: OuterSpec) -> bool:
    """Whether merges move one fragment each, in turn."""
    return isinstance(spec, NesterovSpec) and spec.streaming


def merge_pieces(layout: ParameterLayout, spec: OuterSpec) -> Pieces:
    """How a run's merges share out a model of that ``layout``."""
    return Pieces.of(layout, streaming=streams(spec), states=updates_of(spec) is not None)


def state_bytes(count: int) -> int:
    """How long a state of ``count`` values is: the anchor, then the momentum, fp32 both."""
    return FP32.size_bytes(2 * count)


def encode_state(state: OuterState) -> bytes | memoryview:
    """A state as bytes: those that it lies in, where it lies in one stretch."""
    if state.memory is None:
        return bytes_of(state.anchor, state.momentum)
    return memory_of(state.memory)


def decode_state(data: Data, count: int) -> OuterState | Refused:
    """A state, or weights alone, which are a state at rest; or what is wrong with the bytes."""
    at_rest = len(data) == FP32.size_bytes(count)
    values = decoded(FP32, data, count if at_rest else 2 * count)
    if isinstance(values, Refused):
        return values
    return OuterState(values[:count], torch.zeros(count) if at_rest else values[count:])


@dataclass(frozen=True, slots=True)
class Updates:
    """Merges by pseudo-gradients; ``rate`` and ``memory`` as in ``outer_steps.nesterov``.

    Steps grow to them from the plain average over ``warmup``, a share of the run's merge points.
    """

    codec: BlockCodec
    rate: float
    memory: float
    warmup: float = 0.0

    def decode(self, data: bytes, count: int) -> Tensor | Refused:
        """The values of an update, or what is wrong with it."""
        return decoded(self.codec, data, count)

    def apply(self, state: OuterState, delta: Values) -> OuterState:
        """The state after the members' average pseudo-gradient, at a point that its caller knows."""
        return OuterState.empty(len(state.anchor)).become(self.step(state, delta))

    def step(self, before: OuterState, delta: Values) -> OuterStep:
        """The same, not yet worked out."""
        grown = min(1.0, before.passed / self.warmup) if self.warmup else 1.0
        rate, memory = 1.0 + (self.rate - 1.0) * grown, self.memory * grown
        return OuterStep(before.anchor, delta, before.momentum, rate, memory)
