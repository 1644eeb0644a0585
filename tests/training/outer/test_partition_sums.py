"""What one piece of a merge comes to, however it is cut into stretches."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
import torch
from torch import Tensor

from benchmarks.quality.error_feedback import encode_with
from gossamer.training.codecs import streaming
from gossamer.training.codecs.registry import UPDATE_WIRES
from gossamer.training.layout import TensorSpan
from gossamer.training.outer.averaging import weighted_average
from gossamer.training.outer.mixing import EXCESS_MAX, Measured, Refused
from gossamer.training.outer.partition_sums import Debt, Fault, Input, Step, Sum, Summing, followed
from gossamer.training.outer.state import OuterState, Updates, encode_state
from gossamer.training.spec.sections import UpdateWire

COUNT = 3 * 4096 + 1001
SPANS = (
    TensorSpan("first", 0, 5001, (5001,), "matrix"),
    TensorSpan("norm", 5001, 5101, (100,), "norm"),
    TensorSpan("last", 5101, COUNT, (COUNT - 5101,), "matrix"),
)
WEIGHTS = [3, 1, 4, 1, 5]


def drawn(seed: int, size: float) -> Tensor:
    return torch.randn(COUNT, generator=torch.Generator().manual_seed(seed)) * size


def summing(deltas: list[Tensor], updates: Updates, anchor: Tensor) -> Summing:
    inputs = [
        Input(updates.codec.encode(delta), weight, False)
        for delta, weight in zip(deltas, WEIGHTS, strict=True)
    ]
    return Summing(inputs, updates.codec, anchor, Measured.of(anchor, SPANS), own=2, compared=True)


@pytest.mark.parametrize("wire", UPDATE_WIRES)
def test_a_sum_is_what_its_parts_come_to_as_a_whole(
    wire: UpdateWire, monkeypatch: pytest.MonkeyPatch
) -> None:
    updates = Updates(UPDATE_WIRES[wire], 0.7, 0.9)
    anchor = drawn(1, 1.0)
    anchor[5001:5101] = 1.0
    before, owed = OuterState(anchor, drawn(2, 1e-3)), torch.zeros(COUNT)
    way = drawn(4, 1e-3)
    deltas = [way + drawn(5 + number, 1e-3) for number in range(len(WEIGHTS))]
    monkeypatch.setattr(streaming, "STRETCH", 4096)
    told = [updates.codec.decode(updates.codec.encode(delta), COUNT) for delta in deltas]
    average, debt = weighted_average(list(zip(told, WEIGHTS, strict=True))), Debt(COUNT)
    for _ in range(3):
        made = summing(deltas, updates, anchor).sum(debt.values())
        assert isinstance(made, Sum)
        debt.add(made)
        data, values, owed = encode_with(updates.codec, average, owed)
        assert made.data == data
        assert torch.equal(debt.values(), owed)

    after, shown = encode_state(updates.apply(before, values)), bytearray(8 * COUNT)

    def show(start: int, part: memoryview) -> None:
        shown[start : start + len(part)] = part

    step = followed(updates, before, data, Measured.of(anchor, SPANS), beginner=False, show=show)
    assert isinstance(step, Step)
    assert shown == after == encode_state(step.state.whole())
    assert step.sound


@pytest.mark.parametrize(("rate", "memory"), [(1.0, 0.0), (0.7, 0.9)])
def test_a_state_whose_momentum_is_not_finite_is_not_sound(rate: float, memory: float) -> None:
    updates, before = (
        Updates(UPDATE_WIRES["nf2"], rate, memory),
        OuterState(drawn(1, 1.0), torch.zeros(COUNT)),
    )
    before.momentum[5050] = torch.inf
    measure = Measured.of(before.anchor, SPANS)
    step = followed(
        updates, before, updates.codec.encode(drawn(2, 1e-3)), measure, beginner=False, show=Mock()
    )
    assert not step.sound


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
def test_whose_input_is_at_fault(
    wire: UpdateWire, size: float, code: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(streaming, "STRETCH", 4096)
    updates, anchor, way = Updates(UPDATE_WIRES[wire], 1.0, 0.0), drawn(1, 1.0), drawn(4, 1e-3)
    deltas = [way + drawn(5 + number, 1e-4) for number in range(len(WEIGHTS))]
    deltas[3] = deltas[3] * size
    weights = [2] * len(WEIGHTS)
    inputs = [
        Input(updates.codec.encode(delta), weight, False)
        for delta, weight in zip(deltas, weights, strict=True)
    ]
    judged = Summing(inputs, updates.codec, anchor, Measured.of(anchor, SPANS), own=0, compared=True)
    made = judged.sum(None)
    assert isinstance(made, Fault)
    assert (made.number, made.refused.code) == (3, code)


@pytest.mark.parametrize("size", [1e-3, 1.0, 2.0, 5.0, 1e3])
def test_the_length_of_the_way_alone_never_lets_pass_what_the_weights_would_not(
    size: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    updates, anchor = Updates(UPDATE_WIRES["nf2"], 1.0, 0.0), drawn(1, 1.0)
    inputs = [Input(updates.codec.encode(drawn(2, size)), 1, False)]

    def found() -> Fault | None:
        return Summing(inputs, updates.codec, anchor, Measured.of(anchor, SPANS), own=0, compared=False).fault

    judged = found()
    monkeypatch.setattr(streaming.Encoded, "squares", lambda _: None)
    assert found() == judged
    assert (judged is not None) == (1 + size**2 > EXCESS_MAX)


def test_an_update_that_is_none_leads_nowhere() -> None:
    updates, before = Updates(UPDATE_WIRES["nf2"], 1.0, 0.0), OuterState(drawn(1, 1.0), torch.zeros(COUNT))
    found = followed(
        updates, before, b"short", Measured.of(before.anchor, SPANS), beginner=False, show=Mock()
    )
    assert isinstance(found, Refused)
    assert found.code == "shape"
