"""Values that are encoded and read a stretch at a time are those that they are as a whole."""

from __future__ import annotations

import pytest
import torch

from gossamer.training.codecs import streaming
from gossamer.training.codecs.registry import UPDATE_WIRES
from gossamer.training.codecs.streaming import Encoded, encoded, encoded_difference
from gossamer.training.kernels import plain
from gossamer.training.spec.sections import UpdateWire

STRETCH = 4096


@pytest.fixture(autouse=True)
def short_stretches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(streaming, "STRETCH", STRETCH)


@pytest.mark.parametrize("wire", UPDATE_WIRES)
@pytest.mark.parametrize("count", [1, 4095, 4096, 4097, 3 * 4096 + 1, 3 * 4096 + 1001])
def test_in_stretches_and_as_a_whole(wire: UpdateWire, count: int) -> None:
    codec, values = UPDATE_WIRES[wire], torch.randn(count, generator=torch.Generator().manual_seed(count))
    data = codec.encode(values)
    assert encoded(codec, [(at, values[at]) for at in streaming.stretches(count)], count) == data
    told = Encoded(codec, data, count)
    parts = [plain(told.part(at)) for at in streaming.stretches(count)]
    assert torch.equal(torch.cat(parts), codec.decode(data, count))


@pytest.mark.parametrize("wire", UPDATE_WIRES)
def test_bytes_of_another_length_are_refused(wire: UpdateWire) -> None:
    codec = UPDATE_WIRES[wire]
    with pytest.raises(ValueError, match="bytes for 5000 values"):
        Encoded(codec, b"", 5000)


@pytest.mark.parametrize("wire", UPDATE_WIRES)
@pytest.mark.parametrize("count", [1, 255, 1280, 4097, 3 * 4096 + 1001])
def test_a_difference_need_not_be_worked_out_first(wire: UpdateWire, count: int) -> None:
    codec = UPDATE_WIRES[wire]
    values, less = torch.randn(2, count, generator=torch.Generator().manual_seed(count))
    assert encoded_difference(codec, values, less) == codec.encode(values - less)
