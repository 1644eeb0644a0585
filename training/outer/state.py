"""The outer optimizer state that all members share, and how an update advances it.

The state is the global weights and the outer momentum, serialized so that it can be hashed and fetched. An
update is the members' average pseudo-gradient in a codec. Every member decodes the same bytes and takes the
same step, so states stay bit-identical however lossy the codec is.

Error feedback recovers the compression error. A member keeps its own error in its live weights, where it
becomes part of the next pseudo-gradient. An owner adds the error of its sum to its next sum
(``training.outer.partition_sums``).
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
"""Elements per torch step, so that intermediate results stay in the cache."""


@dataclass(frozen=True, slots=True, eq=False)
class OuterState:
    """The global weights and outer momentum of one partition, as flat fp32 CPU tensors."""

    anchor: Tensor
    momentum: Tensor
    passed: float = 0.0
    """Fraction of the run's merge points that have passed. Equal on all members, but not serialized."""
    memory: Tensor | None = None
    """The buffer that holds both vectors back to back, if they share one."""

    @classmethod
    def empty(cls, count: int) -> OuterState:
        """Allocate an uninitialized state of ``count`` values in one buffer."""
        memory = room_for(2 * count)
        return cls(memory[:count], memory[count:], memory=memory)

    def become(self, step: OuterStep, tally: Tally | None = None) -> OuterState:
        """Overwrite this state with the result of ``step``, and feed the new weights to ``tally``."""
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
        return self.anchor[at]

    def part(self, at: slice) -> OuterState:
        return OuterState(self.anchor[at], self.momentum[at], self.passed)

    def parts(self) -> Iterator[tuple[slice, OuterState]]:
        """Yield views of the state, block by block."""
        return ((at, self.part(at)) for at in stretches(len(self.anchor)))

    def whole(self) -> OuterState:
        """Return ``self``, for symmetry with ``LazyOuterState``."""
        return self


class NextState:
    """The result of applying ``update`` to ``before``, computed on demand. Thread-safe.

    It can be hashed, validated and rebased onto without allocating it. ``materialize`` releases ``before``,
    so advancing a whole model needs only one partition of spare memory.
    """

    def __init__(self, updates: Updates, before: OuterState, update: Encoded) -> None:
        self._updates = updates
        self._state: OuterState | tuple[OuterState, Encoded] = before, update
        self._lock = threading.Lock()

    def parts(self, tally: Tally) -> Iterator[tuple[slice, OuterState]]:
        """Yield the state block by block, before it is materialized. Each block is valid only until the next.

        Feeds the weights to ``tally``. Raises ValueError if the update's bytes are invalid.
        """
        assert not isinstance(self._state, OuterState)
        before, update = self._state
        scratch = None
        for at, part in before.parts():
            if scratch is None or len(scratch.anchor) != len(part.anchor):
                scratch = OuterState.empty(len(part.anchor))
            scratch.become(self._updates.step(part, update.part(at)), tally)
            yield at, scratch

    def anchor_at(self, at: slice) -> Tensor | OuterStep:
        """Return one block of the global weights, or the deferred step that yields it."""
        if isinstance(state := self._state, OuterState):
            return state.anchor[at]
        before, update = state
        return self._updates.step(before.part(at), update.part(at))

    def whole(self) -> OuterState:
        """Compute the state into its own buffer, once."""
        with self._lock:
            if not isinstance(self._state, OuterState):
                before, update = self._state
                after = OuterState.empty(len(before.anchor))
                for at, part in before.parts():
                    after.part(at).become(self._updates.step(part, update.part(at)))
                self._state = after
            return self._state


@dataclass(frozen=True, slots=True, eq=False)
class WholeState:
    """The outer state of the whole model, by partition. It shares memory with the blobs that store it."""

    pieces: tuple[OuterState | NextState, ...]
    passed: float = 0.0
    """See ``OuterState.passed``."""

    @classmethod
    def at_rest(cls, parts: Sequence[Tensor]) -> WholeState:
        """Return the state before any merge: the given weights and zero momentum."""
        pieces = tuple(OuterState.empty(len(part)) for part in parts)
        for piece, part in zip(pieces, parts, strict=True):
            piece.anchor.copy_(part)
            piece.momentum.zero_()
        return cls(pieces)

    def piece(self, number: int) -> OuterState:
        """Return one partition's state. May materialize it, so do not call this on the event loop."""
        return replace(self.pieces[number].whole(), passed=self.passed)

    def anchors(self) -> list[Tensor]:
        """Return the global weights of every partition, materializing them if necessary."""
        return [piece.whole().anchor for piece in self.pieces]

    @property
    def anchor(self) -> Tensor:
        """A flat copy of the whole model's global weights."""
        return torch.cat(self.anchors())


def updates_of(spec: OuterSpec) -> Updates | None:
    """Return the run's outer optimizer, or None if its merges just average weights."""
    match spec:
        case PlainOuterSpec() | PairsSpec():
            return None
        case NesterovSpec():
            return Updates(UPDATE_WIRES[spec.wire], spec.rate, spec.momentum, spec.warmup)


def streams(spec: OuterSpec) -> bool:
    """Return whether each merge covers only one fragment, in rotation."""
    return isinstance(spec, NesterovSpec) and spec.streaming


def merge_pieces(layout: ParameterLayout, spec: OuterSpec) -> Pieces:
    return Pieces.of(layout, streaming=streams(spec), states=updates_of(spec) is not None)


def state_bytes(count: int) -> int:
    """Return the serialized size of a state of ``count`` values: fp32 weights, then fp32 momentum."""
    return FP32.size_bytes(2 * count)


def encode_state(state: OuterState) -> bytes | memoryview:
    """Serialize a state, without copying if it occupies one buffer."""
    if state.memory is None:
        return bytes_of(state.anchor, state.momentum)
    return memory_of(state.memory)


def decode_state(data: Data, count: int) -> OuterState | Refused:
    """Decode a state, or return why the bytes are invalid. Weights alone decode to a state with zero momentum."""
    weights_only = len(data) == FP32.size_bytes(count)
    values = decoded(FP32, data, count if weights_only else 2 * count)
    if isinstance(values, Refused):
        return values
    return OuterState(values[:count], torch.zeros(count) if weights_only else values[count:])


@dataclass(frozen=True, slots=True)
class Updates:
    """The Nesterov outer optimizer and the codec of its pseudo-gradients.

    ``rate`` and ``momentum_factor`` ramp up from plain averaging over the first ``warmup`` fraction of the
    merge points.
    """

    codec: BlockCodec
    rate: float
    memory: float
    warmup: float = 0.0

    def decode(self, data: bytes, count: int) -> Tensor | Refused:
        """Decode an update, or return why it is invalid."""
        return decoded(self.codec, data, count)

    def apply(self, state: OuterState, delta: Values) -> OuterState:
        """Return the state after one step on the average pseudo-gradient ``delta``. The caller must set ``passed``."""
        return OuterState.empty(len(state.anchor)).become(self.step(state, delta))

    def step(self, before: OuterState, delta: Values) -> OuterStep:
        """Return the same step as ``apply``, without computing it yet."""
        ramp = min(1.0, before.passed / self.warmup) if self.warmup else 1.0
        rate, memory = 1.0 + (self.rate - 1.0) * ramp, self.memory * ramp
        return OuterStep(before.anchor, delta, before.momentum, rate, memory)
