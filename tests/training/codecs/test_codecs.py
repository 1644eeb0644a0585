"""Every codec meets its error bound for any values and rejects invalid bytes."""

import math
import struct

import hypothesis.strategies as st
import pytest
import torch
from hypothesis import given
from torch import Tensor

from gossamer.training.codecs.blocks import E3M0, Int8
from gossamer.training.codecs.codec import Codec, NotFinite, all_finite
from gossamer.training.codecs.normal import NF2
from gossamer.training.codecs.plain import BF16, FP32
from gossamer.training.codecs.signs import Signs
from gossamer.training.codecs.sparse import BLOCK, TopK

CODECS: list[Codec] = [
    FP32,
    BF16,
    Int8(),
    Int8(block=64),
    E3M0(),
    E3M0(block=32),
    NF2(),
    NF2(keeps_zeros=True),
    NF2(block=32),
    Signs(),
    TopK(),
    TopK(one_in=8),
]
LARGEST = torch.finfo(torch.float32).max
COUNTS = [0, 1, 2, 15, 16, 17, 255, 257, 1023, 1025, BLOCK - 1, BLOCK, BLOCK + 1, 3 * BLOCK + 77]

every_codec = pytest.mark.parametrize("codec", CODECS, ids=repr)


def random_values(count: int, seed: int = 0, scale: float = 1.0) -> Tensor:
    return torch.randn(count, generator=torch.Generator().manual_seed(seed)) * scale


@st.composite
def values(draw: st.DrawFn) -> Tensor:
    """Vectors of any magnitude, from subnormal to nearly the largest float."""
    count = draw(st.sampled_from(COUNTS[1:]))
    scale = draw(st.sampled_from([1e-44, 1e-30, 1e-3, 1.0, 1e30, 3e37]))
    flat = random_values(count, draw(st.integers(0, 1000)), scale)
    flat[draw(st.integers(0, count - 1))] = draw(st.floats(-1.0, 1.0, width=32)) * scale
    flat[: draw(st.integers(0, count))] *= draw(st.sampled_from([0.0, 1e-3, 1.0]))
    return flat


@every_codec
@pytest.mark.parametrize("count", COUNTS)
def test_encoded_size_depends_only_on_the_count(codec: Codec, count: int) -> None:
    for flat in (torch.zeros(count), random_values(count), random_values(count, scale=1e-40)):
        data = codec.encode(flat)
        assert len(data) == codec.size_bytes(count)
        back = codec.decode(data, count)
        assert back.shape == (count,)
        assert back.dtype == torch.float32


@pytest.mark.sweep
@every_codec
@given(flat=values())
def test_decoded_values_are_a_fixed_point(codec: Codec, flat: Tensor) -> None:
    """Re-encoding decoded values does not change them."""
    back = codec.decode(codec.encode(flat), len(flat))
    assert torch.isfinite(back).all()
    again = codec.decode(codec.encode(back), len(flat))
    torch.testing.assert_close(again, back, rtol=3e-7, atol=1e-38)


@given(flat=values())
def test_fp32_is_exact_and_little_endian(flat: Tensor) -> None:
    data = FP32.encode(flat)
    assert data == struct.pack(f"<{len(flat)}f", *flat.tolist())
    assert torch.equal(FP32.decode(data, len(flat)), flat)


@given(flat=values())
def test_bf16_rounds_to_nearest_even(flat: Tensor) -> None:
    assert torch.equal(BF16.decode(BF16.encode(flat), len(flat)), flat.bfloat16().float())


@given(flat=values(), block=st.sampled_from([64, 1024]))
def test_int8_error_is_at_most_half_a_step(flat: Tensor, block: int) -> None:
    codec = Int8(block)
    back = codec.decode(codec.encode(flat), len(flat))
    for part, decoded in zip(flat.split(block), back.split(block), strict=True):
        assert (part - decoded).abs().max() <= part.abs().max() / 254 * (1 + 1e-5) + 1e-36


@given(flat=values(), block=st.sampled_from([32, 256]))
def test_e3m0_error_is_at_most_a_third_or_negligible(flat: Tensor, block: int) -> None:
    codec = E3M0(block)
    back = codec.decode(codec.encode(flat), len(flat))
    for part, decoded in zip(flat.split(block), back.split(block), strict=True):
        largest = part.abs().max()
        bound = torch.maximum(part.abs() / 3, largest / 64 * 0.75) * (1 + 1e-5) + 1e-36
        assert ((part - decoded).abs() <= bound).all()
        assert (part * decoded >= 0).all(), "no sign changes"


def test_e3m0_sends_its_own_levels_exactly() -> None:
    levels = [sign * 2.0**-power for power in range(7) for sign in (1, -1)] + [0.0]
    flat = torch.tensor(levels) * 0.3
    assert torch.equal(E3M0().decode(E3M0().encode(flat), len(flat)), flat)


@pytest.mark.parametrize(
    ("value", "becomes"),
    [(0.75, 1.0), (0.7499999, 0.5), (0.375, 0.5), (0.3749999, 0.25), (0.0117188, 1 / 64), (0.0117187, 0.0)],
)
def test_e3m0_rounds_up_from_half_way(value: float, becomes: float) -> None:
    back = E3M0().decode(E3M0().encode(torch.tensor([1.0, value, -value])), 3)
    assert back.tolist() == [1.0, becomes, -becomes]


@given(flat=values(), block=st.sampled_from([32, 256]))
def test_nf2_error_is_smaller_than_the_input(flat: Tensor, block: int) -> None:
    codec = NF2(block)
    back = codec.decode(codec.encode(flat), len(flat))
    for part, decoded in zip(flat.double().split(block), back.double().split(block), strict=True):
        assert (part - decoded).norm() <= part.norm() * (1 + 1e-5) + 1e-36
        assert (part * decoded >= 0).all(), "no sign changes"


@pytest.mark.parametrize("share", [0.01, 0.5, 0.99])
def test_nf2z_keeps_zeros_and_loses_at_most_a_fifth_of_the_variance(share):
    codec, generator = NF2(keeps_zeros=True), torch.Generator().manual_seed(1)
    dense = torch.randn(100_001, generator=generator)
    flat = dense * (torch.rand(len(dense), generator=generator) > share)
    back = codec.decode(codec.encode(flat), len(flat))
    assert not back[flat == 0].any()
    assert (back - flat).square().sum() < 0.2 * flat.square().sum()
    assert codec.encode(dense) == NF2().encode(dense)
    with pytest.raises(ValueError, match="negative"):
        NF2().decode(codec.encode(flat), len(flat))


def test_signs_have_the_mean_magnitude_of_their_block():
    data = Signs().encode(torch.tensor([1.0, -2.0, 6.0]))
    assert data == struct.pack("<fB", 3.0, 0b010)
    assert Signs().decode(data, 3).tolist() == [3.0, -3.0, 3.0]


@pytest.mark.parametrize("side", [1.0, -1.0])
def test_signs_beside_a_zero_carry_the_larger_side(side):
    back = Signs().decode(Signs().encode(side * torch.tensor([2.0, 0.0, -5.0, 4.0])), 4)
    assert back.tolist() == pytest.approx([3 * side, 0, 0, 3 * side])


@pytest.mark.parametrize("share", [0.0, 0.01, 0.5, 0.99])
def test_error_feedback_delivers_signs_and_never_moves_a_zero(share):
    flat = random_values(10_001) * (torch.rand(10_001, generator=torch.Generator().manual_seed(1)) >= share)
    error = flat.clone()
    for _ in range(12):
        error -= Signs().decode(Signs().encode(error), len(flat))
        assert not error[flat == 0].any()
    assert error.square().sum() < 0.1 * flat.square().sum()


def test_nf2_loses_an_eighth_of_the_variance_of_normal_values() -> None:
    flat = random_values(100_000)
    back = NF2().decode(NF2().encode(flat), len(flat))
    assert (flat - back).square().mean() == pytest.approx(0.1175, abs=0.003)


@given(flat=values(), one_in=st.sampled_from([8, 64]))
def test_top_k_keeps_the_largest_of_each_block(flat: Tensor, one_in: int) -> None:
    codec = TopK(one_in)
    back = codec.decode(codec.encode(flat), len(flat))
    for part, decoded in zip(flat.split(BLOCK), back.split(BLOCK), strict=True):
        count_kept = -(-len(part) // one_in)
        places = sorted(range(len(part)), key=lambda place: (-part[place].abs().item(), place))[:count_kept]
        left_out = torch.ones(len(part), dtype=torch.bool)
        left_out[places] = False
        assert not decoded[left_out].any()
        assert ((decoded - part)[places].abs() <= part.abs().max() / 14 * (1 + 1e-5) + 1e-36).all()


def test_top_k_breaks_ties_by_position() -> None:
    flat = torch.ones(BLOCK)
    flat[::2] = -1.0
    back = TopK(64).decode(TopK(64).encode(flat), BLOCK)
    assert back.nonzero().flatten().tolist() == list(range(64))
    assert torch.equal(back[:64], flat[:64])


def test_top_k_encodes_the_first_and_last_index_of_a_block() -> None:
    flat = torch.zeros(2 * BLOCK)
    flat[[0, BLOCK - 1, BLOCK, 2 * BLOCK - 1]] = torch.tensor([1.0, -2.0, 3.0, -4.0])
    back = TopK(BLOCK // 2).decode(TopK(BLOCK // 2).encode(flat), 2 * BLOCK)
    torch.testing.assert_close(back, flat, rtol=1 / 7, atol=0)


@pytest.mark.parametrize("codec", [Int8(), E3M0(), NF2(), TopK()], ids=repr)
@pytest.mark.parametrize("value", [float("nan"), float("inf"), float("-inf")])
@pytest.mark.parametrize("place", [0, BLOCK + 4])
def test_quantizers_reject_non_finite_values(codec: Codec, value: float, place: int) -> None:
    flat = random_values(BLOCK + 5)
    flat[place] = value
    with pytest.raises(NotFinite):
        codec.encode(flat)


@pytest.mark.parametrize("codec", [FP32, BF16], ids=repr)
@pytest.mark.parametrize("value", [float("nan"), float("inf"), 3.4e38])
def test_plain_codecs_reject_non_finite_values_when_decoding(codec: Codec, value: float) -> None:
    """3.4e38 is infinite in bf16, and finite in fp32."""
    data = codec.encode(torch.tensor([1.0, value]))
    if codec is FP32 and value == 3.4e38:
        assert codec.decode(data, 2).isfinite().all()
        return
    with pytest.raises(NotFinite):
        codec.decode(data, 2)


@every_codec
@pytest.mark.parametrize("count", [1, 17, BLOCK + 1])
def test_wrong_length_is_rejected(codec: Codec, count: int) -> None:
    data = codec.encode(random_values(count))
    for other in (b"", data[:-1], data + b"\0", data * 2):
        with pytest.raises(ValueError, match="expected"):
            codec.decode(other, count)


@every_codec
@given(data=st.data())
def test_arbitrary_bytes_are_rejected_or_decode_to_finite_values(codec: Codec, data: st.DataObject) -> None:
    count = data.draw(st.sampled_from([1, 17, 300]))
    size = codec.size_bytes(count)
    packed = data.draw(st.binary(min_size=size, max_size=size))
    try:
        back = codec.decode(packed, count)
    except ValueError:
        return
    assert back.shape == (count,)
    assert torch.isfinite(back).all()


@pytest.mark.parametrize(
    ("codec", "data", "count"),
    [
        (FP32, struct.pack("<f", float("nan")), 1),
        (BF16, b"\x80\x7f", 1),
        (Int8(), struct.pack("<fb", -1.0, 1), 1),
        (Int8(), struct.pack("<fb", 3e38, 1), 1),
        (Int8(), struct.pack("<fb", 1.0, -128), 1),
        (E3M0(), struct.pack("<fB", float("inf"), 1), 1),
        (E3M0(), struct.pack("<fB", float("nan"), 1), 1),
        (NF2(), struct.pack("<fB", 3e38, 1), 1),
        (NF2(), struct.pack("<fB", float("nan"), 1), 1),
        (TopK(2), struct.pack("<fHH", 1.0, 2, 1), 4),
        (TopK(2), struct.pack("<fHH", 1.0, 1, 1), 4),
        (TopK(2), struct.pack("<fHH", 1.0, 0, 4), 4),
        (TopK(2), struct.pack("<fHH", 3e38, 0, 1), 4),
    ],
)
def test_invalid_encodings_are_rejected(codec: Codec, data: bytes, count: int) -> None:
    with pytest.raises(ValueError):
        codec.decode(data, count)


@every_codec
def test_decoded_values_do_not_alias_the_input(codec: Codec) -> None:
    data = bytearray(codec.encode(torch.ones(40)))
    before = bytes(data)
    codec.decode(data, 40).add_(1)
    assert bytes(data) == before


def test_zeros_stay_zeros() -> None:
    for codec in CODECS:
        assert not codec.decode(codec.encode(torch.zeros(5000)), 5000).any()


@given(
    floats=st.lists(st.floats(width=32) | st.sampled_from([LARGEST, -LARGEST, math.nan, math.inf, -math.inf]))
)
def test_all_finite_matches_an_elementwise_check(floats: list[float]) -> None:
    assert all_finite(torch.tensor(floats)) == all(map(math.isfinite, floats))


def test_all_finite_tolerates_an_overflowing_sum() -> None:
    assert all_finite(torch.full((1000,), LARGEST))
    assert not all_finite(torch.tensor([LARGEST, LARGEST, math.inf, -math.inf]))
