"""Block-wise validation and averaging of a partition match the whole-vector result."""

from unittest.mock import Mock

import pytest
import torch
from torch import Tensor

from gossamer.training.codecs import streaming
from gossamer.training.codecs.plain import FP32
from gossamer.training.codecs.registry import UPDATE_CODECS
from gossamer.training.kernels import BLOCK
from gossamer.training.layout import TensorSpan
from gossamer.training.outer.averaging import weighted_average
from gossamer.training.outer.mixing import EXCESS_MAX, MeasuredValues, RejectedValues
from gossamer.training.outer.partition_sums import (
    AppliedUpdate,
    ErrorFeedbackResidual,
    InputFault,
    PartitionAverager,
    PartitionInput,
    PartitionSum,
    apply_update,
)
from gossamer.training.outer.state import OuterOptimizer, OuterState, encode_state
from gossamer.training.spec.sections import UpdateWire
from tests.training.codecs.error_feedback import encode_with_feedback

COUNT = 3 * 4096 + 1001
SPANS = (
    TensorSpan("first", 0, 5001, (5001,), "matrix"),
    TensorSpan("norm", 5001, 5101, (100,), "norm"),
    TensorSpan("last", 5101, COUNT, (COUNT - 5101,), "matrix"),
)
WEIGHTS = [3, 1, 4, 1, 5]


def random_values(seed: int, size: float) -> Tensor:
    return torch.randn(COUNT, generator=torch.Generator().manual_seed(seed)) * size


def summing(deltas: list[Tensor], optimizer: OuterOptimizer, global_weights: Tensor) -> PartitionAverager:
    inputs = [
        PartitionInput(optimizer.codec.encode(delta), weight, False)
        for delta, weight in zip(deltas, WEIGHTS, strict=True)
    ]
    return PartitionAverager(
        inputs,
        optimizer.codec,
        global_weights,
        MeasuredValues.of(global_weights, SPANS),
        own=2,
        compared=True,
    )


@pytest.mark.parametrize("wire", UPDATE_CODECS)
def test_blockwise_sum_matches_the_whole_vector_result(
    wire: UpdateWire, monkeypatch: pytest.MonkeyPatch
) -> None:
    optimizer = OuterOptimizer(UPDATE_CODECS[wire], 0.7, 0.9)
    global_weights = random_values(1, 1.0)
    global_weights[5001:5101] = 1.0
    before, residual = OuterState(global_weights, random_values(2, 1e-3)), torch.zeros(COUNT)
    common = random_values(4, 1e-3)
    deltas = [common + random_values(5 + number, 1e-3) for number in range(len(WEIGHTS))]
    monkeypatch.setattr(streaming, "STREAM_BLOCK", 4096)
    decoded = [optimizer.codec.decode(optimizer.codec.encode(delta), COUNT) for delta in deltas]
    average, feedback = (
        weighted_average(list(zip(decoded, WEIGHTS, strict=True))),
        ErrorFeedbackResidual(COUNT),
    )
    for _ in range(3):
        result = summing(deltas, optimizer, global_weights).sum(feedback.values())
        assert isinstance(result, PartitionSum)
        feedback.add(result)
        data, values, residual = encode_with_feedback(optimizer.codec, average, residual)
        assert result.data == data
        assert torch.equal(feedback.values(), residual)

    after, shown = encode_state(optimizer.apply(before, values)), bytearray(8 * COUNT)

    def show(start: int, part: memoryview) -> None:
        shown[start : start + len(part)] = part

    step = apply_update(
        optimizer, before, data, MeasuredValues.of(global_weights, SPANS), warming_up=False, on_block=show
    )
    assert isinstance(step, AppliedUpdate)
    assert shown == after == encode_state(step.state.materialize())
    assert step.valid


@pytest.mark.parametrize(("rate", "memory"), [(1.0, 0.0), (0.7, 0.9)])
def test_state_with_non_finite_momentum_is_invalid(rate: float, memory: float) -> None:
    optimizer, before = (
        OuterOptimizer(UPDATE_CODECS["nf2"], rate, memory),
        OuterState(random_values(1, 1.0), torch.zeros(COUNT)),
    )
    before.momentum[5050] = torch.inf
    measure = MeasuredValues.of(before.global_weights, SPANS)
    step = apply_update(
        optimizer,
        before,
        optimizer.codec.encode(random_values(2, 1e-3)),
        measure,
        warming_up=False,
        on_block=Mock(),
    )
    assert not step.valid


@pytest.mark.parametrize(
    ("wire", "size", "code"),
    [
        ("fp32", -1.0, "opposed"),
        ("fp32", 9.0, "norm"),
        ("fp32", 1e6, "norm"),
        ("fp32", float("nan"), "non-finite"),
        ("nf2", -1.0, "opposed"),
        ("nf2", 9.0, "norm"),
        ("nf2", 1e6, "norm"),
    ],
)
def test_faulty_input_is_identified(
    wire: UpdateWire, size: float, code: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(streaming, "STREAM_BLOCK", 4096)
    optimizer, global_weights, common = (
        OuterOptimizer(UPDATE_CODECS[wire], 1.0, 0.0),
        random_values(1, 1.0),
        random_values(4, 1e-3),
    )
    deltas = [common + random_values(5 + number, 1e-4) for number in range(len(WEIGHTS))]
    deltas[3] = deltas[3] * size
    weights = [2] * len(WEIGHTS)
    inputs = [
        PartitionInput(optimizer.codec.encode(delta), weight, False)
        for delta, weight in zip(deltas, weights, strict=True)
    ]
    judged = PartitionAverager(
        inputs,
        optimizer.codec,
        global_weights,
        MeasuredValues.of(global_weights, SPANS),
        own=0,
        compared=True,
    )
    result = judged.sum(None)
    assert isinstance(result, InputFault)
    assert (result.index, result.rejection.code) == (3, code)


@pytest.mark.parametrize("size", [1e-3, 1.0, 2.0, 5.0, 1e3])
def test_norm_bound_shortcut_agrees_with_the_full_check(size: float, monkeypatch: pytest.MonkeyPatch) -> None:
    optimizer, global_weights = OuterOptimizer(UPDATE_CODECS["nf2"], 1.0, 0.0), random_values(1, 1.0)
    inputs = [PartitionInput(optimizer.codec.encode(random_values(2, size)), 1, False)]

    def fault() -> InputFault | None:
        return PartitionAverager(
            inputs,
            optimizer.codec,
            global_weights,
            MeasuredValues.of(global_weights, SPANS),
            own=0,
            compared=False,
        ).fault

    judged = fault()
    monkeypatch.setattr(streaming.EncodedValues, "squares", lambda _: None)
    assert fault() == judged
    assert (judged is not None) == (1 + size**2 > EXCESS_MAX)


def test_malformed_update_is_rejected() -> None:
    optimizer, before = (
        OuterOptimizer(UPDATE_CODECS["nf2"], 1.0, 0.0),
        OuterState(random_values(1, 1.0), torch.zeros(COUNT)),
    )
    result = apply_update(
        optimizer,
        before,
        b"short",
        MeasuredValues.of(before.global_weights, SPANS),
        warming_up=False,
        on_block=Mock(),
    )
    assert isinstance(result, RejectedValues)
    assert result.code == "shape"


@pytest.mark.parametrize(
    ("spares_light", "weight", "size", "is_kept"),
    [(True, 1, 0.5, True), (False, 1, 0.5, False), (True, 5, 0.5, False), (True, 1, 2.5, False)],
)
def test_only_a_light_contribution_may_oppose_the_others(
    spares_light: bool, weight: int, size: float, is_kept: bool
) -> None:
    codec, global_weights, delta = UPDATE_CODECS["fp32"], random_values(1, 1.0), random_values(2, 0.01)
    others = 3 * [PartitionInput(codec.encode(delta), 5, False)]
    inputs = [*others, PartitionInput(codec.encode(-size * delta), weight, False)]
    reference = MeasuredValues.of(global_weights, SPANS)
    averager = PartitionAverager(
        inputs, codec, global_weights, reference, own=0, compared=True, spares_light=spares_light
    )
    assert isinstance(averager.sum(None), PartitionSum) == is_kept


def test_a_spilled_residual_carries_the_compression_error_in_half_the_bytes() -> None:
    codec, count = UPDATE_CODECS["nf2"], 1 << 12
    values = torch.randn(count, generator=torch.Generator().manual_seed(0))
    total = PartitionSum(
        codec.encode(values), codec, [(streaming.EncodedValues(FP32, FP32.encode(values), count), 1)]
    )
    exact, spilled = ErrorFeedbackResidual(count), ErrorFeedbackResidual(count, is_half=True)
    spilled.move(to_file=True)
    exact.add(total)
    spilled.add(total)
    assert spilled.values().nbytes == 2 * count
    spilled.prefetch()
    torch.testing.assert_close(spilled.values().float(), exact.values(), rtol=0.01, atol=0)


@pytest.mark.parametrize("is_half", [False, True])
def test_rounding_of_a_scale_does_not_spread_later_sums_over_untrained_values(is_half: bool) -> None:
    """Each sum trains other values of every block, and by the same amount, so signs can carry it exactly."""
    codec, blocks, generator = UPDATE_CODECS["sign"], 64, torch.Generator().manual_seed(0)
    count = blocks * BLOCK
    residual = ErrorFeedbackResidual(count, is_half=is_half)
    for trained in (slice(0, 22), slice(22, 36), slice(36, 250), slice(250, 255)):
        values = torch.zeros(count)
        values.view(blocks, BLOCK)[:, trained] = torch.randn(blocks, 1, generator=generator)
        earlier = residual.values()
        data = codec.encode(values if earlier is None else values + earlier)
        torch.testing.assert_close(codec.decode(data, count), values)
        residual.add(
            PartitionSum(data, codec, [(streaming.EncodedValues(FP32, FP32.encode(values), count), 1)])
        )


def test_a_residual_keeps_the_compression_error_of_signs() -> None:
    codec, values = UPDATE_CODECS["sign"], random_values(1, 1.0)
    residual, data = ErrorFeedbackResidual(COUNT), codec.encode(values)
    residual.add(PartitionSum(data, codec, [(streaming.EncodedValues(FP32, FP32.encode(values), COUNT), 1)]))
    torch.testing.assert_close(codec.decode(data, COUNT) + residual.values(), values, rtol=1e-6, atol=1e-6)


@pytest.mark.parametrize(("other_size", "faulty"), [(1e-3, 1), (1000.0, None)], ids=["alone", "all"])
def test_owner_whose_weights_have_exploded_blames_itself_unless_all_have_grown(
    other_size: float, faulty: int | None
) -> None:
    codec, global_weights, own = UPDATE_CODECS["nf2"], random_values(1, 1.0), random_values(2, 1000.0)
    inputs = [PartitionInput(codec.encode(delta), 1, False) for delta in (random_values(3, other_size), own)]
    reference = MeasuredValues.of(global_weights - own, SPANS)
    fault = PartitionAverager(inputs, codec, global_weights, reference, own=1, compared=False).fault
    assert (fault and fault.index) == faulty
