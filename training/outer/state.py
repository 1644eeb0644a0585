"""The outer optimizer state that all members share, and how an update advances it.

The state is the global weights and any outer momentum, serialized so that it can be hashed and fetched. An
update is the members' average pseudo-gradient in a codec. Every member decodes the same bytes and takes the
same step, so states stay bit-identical however lossy the codec is.

Error feedback recovers the compression error. A member keeps its own error in its live weights, where it
becomes part of the next pseudo-gradient. An owner adds the error of its sum to its next sum
(``training.outer.partition_sums``).
"""

import threading
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from typing import NamedTuple

import torch
from torch import Tensor

from gossamer.common.buffers import Data
from gossamer.common.size_policy import UNSCALED, Scale
from gossamer.training import kernels
from gossamer.training.codecs.closing import codec_for
from gossamer.training.codecs.codec import (
    BlockCodec,
    bytes_of,
    check_finite,
    check_size,
    memory_of,
    tensor_in,
)
from gossamer.training.codecs.plain import FP32
from gossamer.training.codecs.registry import UPDATE_CODECS
from gossamer.training.codecs.streaming import EncodedValues
from gossamer.training.kernels import OuterStep, Values, as_tensor
from gossamer.training.layout import ParameterLayout
from gossamer.training.moments import MomentAccumulator
from gossamer.training.outer.mixing import RejectedValues, decode_or_reject, rejection_of
from gossamer.training.outer.optimizers import nesterov
from gossamer.training.outer.partitions import Partitions
from gossamer.training.outer.variance_correction import Correction
from gossamer.training.pooled_tensors import pooled_cat, pooled_empty
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import NesterovSpec, OuterSpec, PairsSpec, PlainOuterSpec

CHUNK = 1 << 15
"""Elements per torch step, so that intermediate results stay in the cache."""
HASHED_BLOCK = 1 << 17
"""Elements of a new state that are computed and hashed at a time. Smaller blocks cost more in calls than they save."""


class OuterStage(NamedTuple):
    """What the next outer step depends on besides the state. It is derived from the last merge's record."""

    passed: float = 0.0
    """Fraction of the run's merge points that have passed."""
    momentum_share: float = 1.0
    """See ``training.outer.swarm_scaling``."""


FIRST_STAGE = OuterStage()


@dataclass(frozen=True, slots=True, eq=False)
class OuterState:
    """The global weights and outer momentum of one partition, as flat fp32 CPU tensors."""

    global_weights: Tensor
    momentum: Tensor | None = None
    """None if the optimizer keeps none, or has yet to take a step from these weights."""
    stage: OuterStage = FIRST_STAGE
    """Equal on all members, but not serialized."""
    buffer: Tensor | None = None
    """The buffer that holds both vectors back to back, if they share one."""

    @classmethod
    def empty(cls, count: int, *, momentum: bool = True) -> OuterState:
        if not momentum:
            return cls(pooled_empty(count))
        buffer = pooled_empty(2 * count)
        return cls(buffer[:count], buffer[count:], buffer=buffer)

    @classmethod
    def initial(cls, weights: Tensor) -> OuterState:
        """Return a state with a copy of ``weights`` and no momentum."""
        return cls(pooled_empty(len(weights)).copy_(weights))

    def _momentum_output(self) -> Tensor:
        """Return where a step writes its momentum, which is scratch memory if this state has none."""
        return pooled_empty(len(self.global_weights)) if self.momentum is None else self.momentum

    def assign(self, step: OuterStep, accumulator: MomentAccumulator | None = None) -> OuterState:
        """Overwrite this state with the result of ``step``, and feed the new weights to ``accumulator``."""
        momentum = self._momentum_output()
        if kernels.available():
            counter = None if accumulator is None else accumulator.counter
            kernels.nesterov(step, self.global_weights, momentum, counter)
            return self
        delta = as_tensor(step.delta)
        for start in range(0, len(delta), CHUNK):
            at = slice(start, start + CHUNK)
            self.global_weights[at], momentum[at] = nesterov(
                step.parent[at],
                step.parent[at] - delta[at],
                step.momentum[at],
                rate=step.rate,
                momentum_factor=step.momentum_factor,
            )
        if accumulator is not None:
            accumulator.add(self.global_weights)
        return self

    def global_weights_at(self, at: slice) -> Tensor:
        return self.global_weights[at]

    def part(self, at: slice) -> OuterState:
        momentum = None if self.momentum is None else self.momentum[at]
        return OuterState(self.global_weights[at], momentum, self.stage)

    def assign_in_blocks(self, step: OuterStep, accumulator: MomentAccumulator) -> Iterator[slice]:
        """Like ``assign``, but overwrite this state with one block after another, and yield the range of each."""
        if accumulator.counter is not None:
            yield from kernels.nesterov_in_blocks(
                step, self.global_weights, self._momentum_output(), accumulator.counter
            )
            return
        delta = as_tensor(step.delta)
        size = len(self.global_weights)
        for start in range(0, len(step), size):
            at = slice(start, min(start + size, len(step)))
            block = replace(step, parent=step.parent[at], delta=delta[at], momentum=step.momentum[at])
            self.part(slice(0, len(block))).assign(block, accumulator)
            yield at

    def materialize(self) -> OuterState:
        return self


class LazyOuterState:
    """The result of applying ``update`` to ``before``, computed on demand. Thread-safe.

    It can be hashed, validated and rebased onto without allocating it. ``materialize`` releases ``before``,
    so advancing a whole model needs only one partition of spare memory.
    """

    def __init__(self, optimizer: OuterOptimizer, before: OuterState, update: EncodedValues) -> None:
        self._optimizer = optimizer
        self._state: OuterState | tuple[OuterState, EncodedValues] = before, update
        self._lock = threading.Lock()

    def encoded_blocks(self, accumulator: MomentAccumulator) -> Iterator[tuple[int, memoryview]]:
        """Yield the serialized state as (offset, bytes), before it is materialized. A block is valid until the next.

        Feeds the weights to ``accumulator``. Raises ValueError if the update's bytes are invalid.
        """
        assert not isinstance(self._state, OuterState)
        before, update = self._state
        count = len(before.global_weights)
        scratch = OuterState.empty(min(count, HASHED_BLOCK))
        assert scratch.momentum is not None
        weights = memory_of(scratch.global_weights)
        momentum = memory_of(scratch.momentum)
        for part in update.slices():
            step = self._optimizer.step(before.part(part), update.part(part))
            for at in scratch.assign_in_blocks(step, accumulator):
                start = part.start + at.start
                size = 4 * (at.stop - at.start)
                yield 4 * start, weights[:size]
                if self._optimizer.keeps_momentum:
                    yield 4 * (count + start), momentum[:size]

    def global_weights_at(self, at: slice) -> Tensor | OuterStep:
        """Return one block of the global weights, or the deferred step that yields it."""
        if isinstance(state := self._state, OuterState):
            return state.global_weights[at]
        before, update = state
        return self._optimizer.step(before.part(at), update.part(at))

    def materialize(self) -> OuterState:
        """Compute the state into its own buffer, once."""
        with self._lock:
            if not isinstance(self._state, OuterState):
                before, update = self._state
                after = OuterState.empty(len(before.global_weights), momentum=self._optimizer.keeps_momentum)
                for at in update.slices():
                    after.part(at).assign(self._optimizer.step(before.part(at), update.part(at)))
                self._state = after
            return self._state


@dataclass(frozen=True, slots=True, eq=False)
class ModelOuterState:
    """The outer state of the whole model, by partition. It shares memory with the blobs that store it."""

    partitions: tuple[OuterState | LazyOuterState, ...]
    stage: OuterStage = FIRST_STAGE

    @classmethod
    def initial(cls, parts: Iterable[Tensor]) -> ModelOuterState:
        return cls(tuple(map(OuterState.initial, parts)))

    def partition(self, number: int) -> OuterState:
        """Return one partition's state. May materialize it, so do not call this on the event loop."""
        return replace(self.partitions[number].materialize(), stage=self.stage)

    def weights_by_partition(self) -> list[Tensor]:
        """Return the global weights of every partition, materializing them if necessary."""
        return [partition.materialize().global_weights for partition in self.partitions]

    @property
    def global_weights(self) -> Tensor:
        """A flat copy of the whole model's global weights."""
        return pooled_cat(self.weights_by_partition())


def outer_optimizer_of(spec: OuterSpec, *, keeps_momentum: bool = True) -> OuterOptimizer | None:
    """Return the run's outer optimizer, or None if its merges just average weights."""
    match spec:
        case PlainOuterSpec() | PairsSpec():
            return None
        case NesterovSpec():
            return OuterOptimizer(
                UPDATE_CODECS[spec.wire],
                spec.rate,
                spec.momentum,
                spec.warmup,
                closes_plainly=correction_of(spec) == "momentum",
                keeps_momentum=keeps_momentum,
            )


def is_streaming(spec: OuterSpec) -> bool:
    return isinstance(spec, NesterovSpec) and spec.streaming


def correction_of(spec: OuterSpec) -> Correction | None:
    if not isinstance(spec, NesterovSpec) or not spec.variance_correction:
        return None
    return "momentum" if spec.variance_correction == "momentum" else "rescale"


def merge_partitions(layout: ParameterLayout, spec: RunSpec, scale: Scale = UNSCALED) -> Partitions:
    states = outer_optimizer_of(spec.outer) is not None
    return Partitions.of(
        layout,
        streaming=is_streaming(spec.outer),
        shards=spec.model_shards,
        states=states,
        large_max=spec.large_partitions_max,
        scale=scale,
    )


def state_bytes(count: int, *, momentum: bool = True) -> int:
    """Return the serialized size of a state of ``count`` values: fp32 weights, then any fp32 momentum."""
    return FP32.size_bytes(2 * count if momentum else count)


def encode_state(state: OuterState) -> bytes | memoryview:
    """Serialize a state, without copying if it occupies one buffer."""
    if state.momentum is None:
        return memory_of(state.global_weights)
    if state.buffer is None:
        return bytes_of(state.global_weights, state.momentum)
    return memory_of(state.buffer)


def decode_state(data: Data, count: int) -> OuterState | RejectedValues:
    """Decode a state, or return why the bytes are invalid. Weights alone decode to a state without momentum.

    The state may share the memory of ``data``, so neither may be modified.
    """
    weights_only = len(data) == FP32.size_bytes(count)
    try:
        check_size(FP32, data, count if weights_only else 2 * count)
        check_finite(values := tensor_in(data, torch.float32))
    except ValueError as error:
        return rejection_of(error)
    return OuterState(values[:count], None if weights_only else values[count:])


@dataclass(frozen=True, slots=True)
class OuterOptimizer:
    """The Nesterov outer optimizer and the codec of its pseudo-gradients.

    ``rate`` and ``momentum_factor`` ramp up from plain averaging over the first ``warmup`` fraction of the
    merge points.
    """

    codec: BlockCodec
    rate: float
    momentum_factor: float
    warmup: float = 0.0
    closes_plainly: bool = False
    """True if a closing merge has no momentum, because no later merge may follow to undo an overshoot."""
    keeps_momentum: bool = True
    """False if states hold only the weights. ``momentum_factor`` must then be 0."""

    def decode(self, data: Data, count: int) -> Tensor | RejectedValues:
        return decode_or_reject(self.codec, data, count)

    def apply(self, state: OuterState, delta: Values) -> OuterState:
        """Return the state after one step on the average pseudo-gradient ``delta``. The caller must set ``stage``."""
        after = OuterState.empty(len(state.global_weights), momentum=self.keeps_momentum)
        return after.assign(self.step(state, delta))

    def step(self, before: OuterState, delta: Values) -> OuterStep:
        """Return the same step as ``apply``, without computing it yet."""
        ramp = min(1.0, before.stage.passed / self.warmup) if self.warmup else 1.0
        rate = 1.0 + (self.rate - 1.0) * ramp
        momentum_factor = self.momentum_factor * ramp
        momentum_factor *= before.stage.momentum_share
        return OuterStep(before.global_weights, delta, self._momentum_of(before), rate, momentum_factor)

    def _momentum_of(self, state: OuterState) -> Tensor:
        if not self.keeps_momentum:
            return state.global_weights  # The step multiplies it by 0, so any finite values will do.
        if state.momentum is None:
            return pooled_empty(len(state.global_weights)).zero_()
        return state.momentum

    def for_update(self, size_bytes: int, count: int) -> OuterOptimizer:
        """Return the optimizer for an update of this size.

        A rate above 1 makes up for the shortening of a compressed sum, so it does not apply to a closing merge.
        """
        codec = codec_for(self.codec, count, [size_bytes])
        if codec is self.codec:
            return self
        momentum_factor = 0.0 if self.closes_plainly else self.momentum_factor
        return replace(self, codec=codec, rate=min(self.rate, 1.0), momentum_factor=momentum_factor)

    def for_partition(self, partitions: Partitions, partition: int) -> OuterOptimizer:
        """Return the optimizer of one partition. Buffers get the exact mean, so that a variance stays positive."""
        if partitions.holds_buffers(partition):
            return OuterOptimizer(UPDATE_CODECS["fp32"], 1.0, 0.0, keeps_momentum=self.keeps_momentum)
        return self
