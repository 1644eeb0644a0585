"""Encoding and decoding block by block gives the same result as doing it all at once."""

import pytest
import torch

from gossamer.training.codecs import streaming
from gossamer.training.codecs.registry import UPDATE_CODECS
from gossamer.training.codecs.streaming import EncodedValues, encode_blocks, encode_difference
from gossamer.training.kernels import as_tensor
from gossamer.training.spec.sections import UpdateWire

STREAM_BLOCK = 4096


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(streaming, "STREAM_BLOCK", STREAM_BLOCK)


@pytest.mark.parametrize("wire", UPDATE_CODECS)
@pytest.mark.parametrize("count", [1, 4095, 4096, 4097, 3 * 4096 + 1, 3 * 4096 + 1001])
def test_blockwise_matches_whole(wire: UpdateWire, count: int) -> None:
    codec, values = UPDATE_CODECS[wire], torch.randn(count, generator=torch.Generator().manual_seed(count))
    data = codec.encode(values)
    assert encode_blocks(codec, [(at, values[at]) for at in streaming.block_slices(count)], count) == data
    received = EncodedValues(codec, data, count)
    parts = [as_tensor(received.part(at)) for at in streaming.block_slices(count)]
    assert torch.equal(torch.cat(parts), codec.decode(data, count))


@pytest.mark.parametrize("wire", UPDATE_CODECS)
def test_wrong_length_is_rejected(wire: UpdateWire) -> None:
    codec = UPDATE_CODECS[wire]
    with pytest.raises(ValueError, match="bytes for 5000 values"):
        EncodedValues(codec, b"", 5000)


@pytest.mark.parametrize("wire", UPDATE_CODECS)
@pytest.mark.parametrize("count", [1, 255, 1280, 4097, 3 * 4096 + 1001])
def test_fused_difference_matches_encoding_the_difference(wire: UpdateWire, count: int) -> None:
    codec = UPDATE_CODECS[wire]
    values, subtrahend = torch.randn(2, count, generator=torch.Generator().manual_seed(count))
    assert encode_difference(codec, values, subtrahend) == codec.encode(values - subtrahend)
