"""Validates and averages the contributions to one partition of a merge, and applies the resulting update.

Everything is processed block by block, so memory use beyond the inputs and outputs does not grow with the
partition. Contributions are read twice: one at a time for validation, then together for averaging.
"""

import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property

import torch
from torch import Tensor

from gossamer.common.buffers import Data, allocate_buffer, prefetch
from gossamer.training.codecs.closing import codec_for, read_values
from gossamer.training.codecs.codec import BlockCodec
from gossamer.training.codecs.signs import SCALE_ROUNDING, Signs
from gossamer.training.codecs.streaming import EncodedValues, block_slices, encode_blocks
from gossamer.training.kernels import BLOCK, Values, as_tensor, subtract
from gossamer.training.moments import MomentAccumulator, Moments
from gossamer.training.outer.averaging import average_with_agreement
from gossamer.training.outer.leveling import leveled
from gossamer.training.outer.mixing import MeasuredValues, RejectedValues, rejection_of
from gossamer.training.outer.outliers import DirectionCheck, light_contributions, norm_outliers
from gossamer.training.outer.robust import RobustAverage
from gossamer.training.outer.state import LazyOuterState, OuterOptimizer, OuterState
from gossamer.training.outer.variance_correction import Correction, VarianceCorrection


@dataclass(frozen=True, slots=True, eq=False)
class PartitionInput:
    data: Data
    """The encoded weights or pseudo-gradient."""
    weight: int
    warming_up: bool
    """True if the local weights are too little trained to be a reference for this member's."""


@dataclass(frozen=True, slots=True)
class InputFault:
    index: int
    rejection: RejectedValues


@dataclass(frozen=True, slots=True, eq=False)
class AppliedUpdate:
    state: LazyOuterState
    valid: bool
    """True if the new weights are finite and comparable in magnitude to the local ones."""


@dataclass(frozen=True, slots=True, eq=False)
class PartitionSum:
    data: Data
    codec: BlockCodec
    inputs: Sequence[tuple[EncodedValues, int]]
    """The inputs and their weights. They are much smaller than the compression error, which is recomputed from them."""
    correction: VarianceCorrection | None = None


def encode_robust(
    average: RobustAverage, codec: BlockCodec, count: int, residual: Tensor | None
) -> PartitionSum:
    """Compute and encode a robust average of pseudo-gradients, plus the error-feedback ``residual``."""

    def block(at: slice) -> Tensor:
        values = average_with_agreement([(each.part(at), weight) for each, weight in average.inputs]).values
        return _plus(average.correction.apply(at, values), residual, at)

    data = encode_blocks(codec, ((at, block(at)) for at in block_slices(count)), count)
    return PartitionSum(data, codec, average.inputs, average.correction)


def _plus(values: Tensor, residual: Tensor | None, at: slice) -> Tensor:
    # Add 0 even without a residual: it turns -0 into 0, and all owners must produce identical bytes.
    return values.add_(0.0 if residual is None else residual[at].float())


class ErrorFeedbackResidual:
    """An owner's accumulated compression error for a partition of ``count`` values. It is added to the next sum.

    If it ``is_half``, it is kept in bf16, whose rounding is far below a codec's error.
    """

    def __init__(self, count: int, *, is_half: bool = False) -> None:
        self._count = count
        self._dtype = torch.bfloat16 if is_half else torch.float32
        self._is_in_file = False
        self._values: Tensor | None = None
        self._buffer: memoryview | None = None
        self._committed: deque[PartitionSum] = deque()

    @property
    def is_outdated(self) -> bool:
        return bool(self._committed)

    def move(self, *, to_file: bool) -> None:
        """Keep the residual in a memory-mapped file from now on, or in memory."""
        was_in_file, self._is_in_file = self._is_in_file, to_file
        if to_file != was_in_file and self._values is not None:
            self._values = self._allocate().copy_(self._values)

    def prefetch(self) -> None:
        """Start reading the residual from its file, so that the next sum need not wait for the disk."""
        if self._buffer is not None:
            prefetch(self._buffer)

    def add(self, result: PartitionSum) -> None:
        """Record that ``result``, which included this residual, was committed. The work is deferred to ``values``."""
        self._committed.append(result)

    def values(self) -> Tensor | None:
        """Update the residual in place and return it, or None if there is none yet. Call from one thread only."""
        while self._committed:
            result = self._committed.popleft()
            if self._values is None:
                self._values = self._allocate().zero_()
            sent = EncodedValues(result.codec, result.data, self._count)
            for at in block_slices(self._count):
                parts = [(item.part(at), weight) for item, weight in result.inputs]
                average = average_with_agreement(parts).values
                if result.correction is not None:
                    result.correction.apply(at, average)
                total = average.add_(self._values[at].float())
                self._values[at] = self._error(total, sent.part(at), result.codec)
        return self._values

    def _error(self, total: Tensor, sent: Values, codec: BlockCodec) -> Tensor:
        """Return what ``sent`` lacks of ``total``, which is overwritten.

        Signs give all nonzero values of a block one magnitude. If the rounding error of a scale were kept, the next sum
        would therefore move values that it has not trained, at the expense of those that it has.
        """
        if not isinstance(codec, Signs):
            return subtract(total, sent, out=total)
        rounding = total.abs().mul_(SCALE_ROUNDING)
        error = subtract(total, sent, out=total)
        return error.masked_fill_(error.abs() <= rounding, 0.0)

    def _allocate(self) -> Tensor:
        self._buffer = allocate_buffer(self._dtype.itemsize * self._count, spill=self._is_in_file)
        return torch.frombuffer(self._buffer, dtype=self._dtype)


class PartitionAverager:
    """Validates the inputs of one partition and averages them in the given order.

    ``global_weights`` is the base of the pseudo-gradients, or None if the inputs are full weights.
    ``reference`` is the local weights, for the size checks. Input ``own`` is validated first, so that a
    broken node blames itself and not its peers. With ``compared``, inputs are also checked against each other
    for outliers. With ``spares_light``, those with little influence may point in any direction.
    """

    def __init__(
        self,
        inputs: Sequence[PartitionInput],
        codec: BlockCodec,
        global_weights: Tensor | None,
        reference: MeasuredValues,
        *,
        own: int,
        compared: bool,
        spares_light: bool = False,
    ) -> None:
        self._inputs = inputs
        self._codec = codec
        self._global_weights = global_weights
        self.reference = reference
        self._compared = compared
        self._spares_light = spares_light
        self._count = len(reference.values)
        self._contributions: dict[int, EncodedValues] = {}
        self._norms = [0.0] * len(inputs)
        self.fault = self._validate(own)

    def _validate(self, own: int) -> InputFault | None:
        for number in sorted(range(len(self._inputs)), key=lambda number: number != own):
            try:
                contribution = read_values(self._codec, self._inputs[number].data, self._count)
                self._contributions[number] = contribution
                outcome = self._norm(contribution, self.reference, self._inputs[number].warming_up)
            except ValueError as error:
                outcome = rejection_of(error)
            if isinstance(outcome, RejectedValues):
                return InputFault(number, outcome)
            self._norms[number] = outcome
        if fault := self._fault_hidden_by_reference():
            return fault
        if self._compared:
            outliers = norm_outliers(self._norms, [item.weight for item in self._inputs])
            return next((InputFault(*item) for item in outliers.items()), None)
        return None

    def _fault_hidden_by_reference(self) -> InputFault | None:
        """Validate against the global weights if the local ones are far larger, since those would let anything pass.

        If all inputs have grown that much, the model has, and none is at fault.
        """
        if self._global_weights is None or len(self._inputs) == 1:
            return None
        base = MeasuredValues(self._global_weights, self.reference.spans, self._global_moments)
        if base.check_moments(self.reference.moments, warming_up=True) is None:
            return None
        faults = [
            InputFault(number, outcome)
            for number, contribution in self._contributions.items()
            if isinstance(outcome := self._norm(contribution, base, warming_up=True), RejectedValues)
        ]
        return faults[0] if 0 < len(faults) < len(self._inputs) else None

    def _norm(
        self, contribution: EncodedValues, reference: MeasuredValues, warming_up: bool
    ) -> float | RejectedValues:
        """Return the input's norm, or reject it if the weights it implies are too large. Raises ValueError."""
        squares = None if self._global_weights is None else contribution.squares()
        if squares is not None and self._passes_by_bound(squares, reference, warming_up):
            return math.sqrt(squares.sum().item())
        spans = self.reference.spans
        accumulator = MomentAccumulator(spans)
        for at in block_slices(self._count):
            if self._global_weights is None:
                accumulator.add(as_tensor(contribution.part(at)))
            else:
                accumulator.add(self._global_weights[at], contribution.part(at))
        moments = accumulator.moments()
        weights_square = sum(
            (span.stop - span.start) * item.mean_square for span, item in zip(spans, moments, strict=True)
        )
        square = weights_square if self._global_weights is None else accumulator.subtrahend_square
        return reference.check_moments(moments, warming_up=warming_up) or math.sqrt(square)

    @cached_property
    def _global_moments(self) -> Sequence[Moments]:
        assert self._global_weights is not None
        return MeasuredValues.of(self._global_weights, self.reference.spans).moments

    def _passes_by_bound(self, squares: Tensor, reference: MeasuredValues, warming_up: bool) -> bool:
        """Return whether any pseudo-gradient with these per-block ``squares`` must pass the magnitude check."""
        bounds, blocks = [], squares.numpy()
        for span, moments in zip(self.reference.spans, self._global_moments, strict=True):
            square = blocks[span.start // BLOCK : -(-span.stop // BLOCK)].sum().item()
            bounds.append(moments.within(math.sqrt(square / (span.stop - span.start))))
        return reference.check_moments(bounds, warming_up=warming_up) is None

    def averages(self, inputs: Sequence[tuple[EncodedValues, int]]) -> Iterator[tuple[slice, Tensor]]:
        """Yield the weighted average block by block. ``fault`` is final only once the iterator is exhausted."""
        directions = DirectionCheck(self._norms if self._compared else [])
        for at in block_slices(self._count):
            parts = [(contribution.part(at), weight) for contribution, weight in inputs]
            average = average_with_agreement(parts, directions.factors)
            directions.add(average)
            yield at, average.values
        weights = [weight for _, weight in inputs]
        spared = light_contributions(self._norms, weights) if self._spares_light else set()
        opposed = (InputFault(*item) for item in directions.opposed().items())
        self.fault = next((fault for fault in opposed if fault.index not in spared), None)

    def _weighted(self, weights: Sequence[int]) -> list[tuple[EncodedValues, int]]:
        return [(self._contributions[number], weight) for number, weight in enumerate(weights)]

    def sum(
        self, residual: Tensor | None, *, corrected: Correction | None = None
    ) -> PartitionSum | InputFault:
        """Encode the average.

        An average of pseudo-gradients is first variance-corrected, if ``corrected`` is set, and the error-feedback
        ``residual`` is added to it.
        """
        if self.fault is not None:
            return self.fault
        tokens = [item.weight for item in self._inputs]
        if self._global_weights is None or len(tokens) == 1:
            corrected = None
        inputs = self._weighted(leveled(tokens) if corrected else tokens)
        blocks, correction = self.averages(inputs), None
        if corrected:
            correction = VarianceCorrection.of(
                self._weighted(tokens), self.reference.spans, self._count, corrected
            )
            blocks = ((at, correction.apply(at, values)) for at, values in blocks)
        if self._global_weights is not None:
            blocks = ((at, _plus(values, residual, at)) for at, values in blocks)
        codec = codec_for(self._codec, self._count, (len(item.data) for item in self._inputs))
        data = encode_blocks(codec, blocks, self._count)
        return self.fault or PartitionSum(data, codec, inputs, correction)


def apply_update(
    optimizer: OuterOptimizer,
    before: OuterState,
    update: Data,
    reference: MeasuredValues,
    *,
    warming_up: bool,
    on_block: Callable[[int, memoryview], None],
) -> AppliedUpdate | RejectedValues:
    """Apply an encoded update to ``before``, or return why its bytes are invalid.

    ``on_block(offset, data)`` receives the bytes of the new state block by block, while they are in the cache.
    """
    count, accumulator = len(before.global_weights), MomentAccumulator(reference.spans)
    optimizer = optimizer.for_update(len(update), count)
    try:
        state = LazyOuterState(optimizer, before, EncodedValues(optimizer.codec, update, count))
        for offset, data in state.encoded_blocks(accumulator):
            on_block(offset, data)
    except ValueError as error:
        return rejection_of(error)
    # Non-finite momentum makes the weights non-finite, and those fail the magnitude check.
    return AppliedUpdate(state, reference.check_moments(accumulator.moments(), warming_up=warming_up) is None)
