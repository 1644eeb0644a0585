"""The C kernels give bit-identical results to their torch fallbacks."""

import math
from collections.abc import Callable
from itertools import pairwise

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor

from gossamer.training import kernels
from gossamer.training.codecs.blocks import E3M0
from gossamer.training.codecs.codec import Codec, NotFinite
from gossamer.training.codecs.normal import NF2
from gossamer.training.codecs.registry import UPDATE_CODECS
from gossamer.training.codecs.signs import Signs
from gossamer.training.codecs.streaming import STREAM_BLOCK, EncodedValues, encode_difference
from gossamer.training.kernel_library import VARIANTS, open_variant, supported_variants
from gossamer.training.layout import TensorSpan
from gossamer.training.moments import MomentAccumulator, moments_of_each
from gossamer.training.one_byte.byte_code import rate_units
from gossamer.training.one_byte.directions import KeySequence
from gossamer.training.one_byte.integer_state import Grid, IntegerState, Move
from gossamer.training.one_byte.probing import Prober
from gossamer.training.outer.averaging import average_with_agreement, weighted_average
from gossamer.training.outer.rebasing import Difference, rebase
from gossamer.training.outer.state import (
    HASHED_BLOCK,
    LazyOuterState,
    OuterOptimizer,
    OuterStage,
    OuterState,
    encode_state,
)
from gossamer.training.outer.variance_correction import ordered_squares

COUNTS = st.sampled_from([1, 2, 3, 5, 255, 256, 257, 1023, 1025, 4096 + 3])
SIZES = st.sampled_from([0.0, 1e-45, 1e-38, 1e-3, 1.0, 1e30])
NF2Z = NF2(keeps_zeros=True)
CODECS = [NF2(), NF2Z, E3M0(), Signs()]


@pytest.fixture(scope="module", autouse=True, params=VARIANTS)
def library(request):
    """Run each test with every variant. The portable one has the loops that an ARM machine runs."""
    if request.param not in supported_variants():
        pytest.skip("this CPU cannot run the variant")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(kernels, "_library", open_variant(request.param))
        yield


def by_torch[T](work: Callable[[], T]) -> T:
    """Run ``work`` with the kernels disabled."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(kernels, "_library", None)
        return work()


def random_values(seed: int, count: int, size: float) -> Tensor:
    """Return random values of both signs, with some zeros and some outliers."""
    generator = torch.Generator().manual_seed(seed)
    values = torch.randn(count, generator=generator)
    values[torch.rand(count, generator=generator) < 0.1] = 0.0
    values[torch.rand(count, generator=generator) < 0.01] *= 1000
    return values * size


@pytest.mark.parametrize("codec", CODECS, ids=repr)
@given(seed=st.integers(0, 99), count=COUNTS, size=SIZES)
def test_codecs_match_torch(codec: Codec, seed: int, count: int, size: float) -> None:
    values = random_values(seed, count, size)
    data = codec.encode(values)
    assert data == by_torch(lambda: codec.encode(values))
    assert torch.equal(codec.decode(data, count), by_torch(lambda: codec.decode(data, count)))


@given(seed=st.integers(0, 99), count=COUNTS, size=SIZES)
def test_encoded_difference_matches_torch(seed: int, count: int, size: float) -> None:
    values, subtrahend = random_values(seed, count, size), random_values(seed + 1, count, size)
    for codec in (NF2(), Signs()):
        expected = by_torch(lambda codec=codec: codec.encode(values - subtrahend))
        assert codec.encode_difference(values, subtrahend) == expected


@pytest.mark.parametrize("codec", CODECS, ids=repr)
@pytest.mark.parametrize("wrong", [math.nan, math.inf, -math.inf])
def test_non_finite_value_is_rejected(codec: Codec, wrong: float) -> None:
    values = torch.ones(300)
    values[299] = wrong
    with pytest.raises(NotFinite):
        codec.encode(values)


@given(
    seed=st.integers(0, 99), count=COUNTS, weights=st.lists(st.integers(1, 1 << 40), min_size=1, max_size=6)
)
def test_average_matches_torch(seed: int, count: int, weights: list[int]) -> None:
    inputs = [(random_values(seed + index, count, 1.0), weight) for index, weight in enumerate(weights)]
    assert torch.equal(weighted_average(inputs), by_torch(lambda: weighted_average(inputs)))


@given(
    seed=st.integers(0, 99),
    count=COUNTS,
    size=SIZES,
    weights=st.lists(st.integers(1, 1 << 40), min_size=1, max_size=9),
    cuts=st.lists(st.integers(0, 5000) | st.sampled_from([1024, 2048]), max_size=5),
    packed_every=st.sampled_from([1, 2]),
)
def test_ordered_squares_match_numpy(
    seed: int, count: int, size: float, weights: list[int], cuts: list[int], packed_every: int
) -> None:
    ranges = [slice(*ends) for ends in pairwise(sorted({0, count, *(cut for cut in cuts if cut < count)}))]
    vectors = [random_values(seed + index, count, size) for index in range(len(weights))]
    vectors[::packed_every] = [
        NF2Z.packed(CODECS[seed % 2].encode(values), count) for values in vectors[::packed_every]
    ]
    decoded = list(zip(map(kernels.as_tensor, vectors), weights, strict=True))
    sums = ordered_squares(list(zip(vectors, weights, strict=True)), ranges)
    assert sums.tobytes() == by_torch(lambda: ordered_squares(decoded, ranges)).tobytes()


@given(
    seed=st.integers(0, 99),
    count=COUNTS,
    rate=st.floats(0.1, 1.5),
    memory=st.floats(0.0, 0.99),
    passed=st.floats(0.0, 1.0),
)
def test_outer_step_matches_torch(seed: int, count: int, rate: float, memory: float, passed: float) -> None:
    state = OuterState(
        random_values(seed, count, 1.0), random_values(seed + 1, count, 1e-3), OuterStage(passed)
    )
    updates, delta = OuterOptimizer(NF2(), rate, memory, warmup=0.5), random_values(seed + 2, count, 1e-3)
    after = updates.apply(state, delta)
    expected = by_torch(lambda: updates.apply(state, delta))
    assert torch.equal(after.global_weights, expected.global_weights)
    assert torch.equal(after.momentum, expected.momentum)


@pytest.mark.parametrize("codec", CODECS, ids=repr)
@given(seed=st.integers(0, 99), count=COUNTS)
def test_packed_values_are_subtracted_and_measured_without_decoding(
    codec: Codec, seed: int, count: int
) -> None:
    values, packed = (
        random_values(seed, count, 1.0),
        codec.packed(codec.encode(random_values(seed + 1, count, 1.0)), count),
    )
    assert packed is not None
    decoded = packed.unpacked()
    assert torch.equal(kernels.subtract(values, packed), values - decoded)
    assert torch.equal(kernels.subtract(values, packed, out=values.clone()), values - decoded)
    blocks = [block.double().square().sum() for block in decoded.split(kernels.BLOCK)]
    torch.testing.assert_close(packed.squares(), torch.stack(blocks), rtol=1e-5, atol=0.0)


@pytest.mark.parametrize("codec", CODECS, ids=repr)
@given(seed=st.integers(0, 99), count=COUNTS, quantized=st.booleans())
def test_rebase_onto_a_lazy_step_matches_the_eager_result(
    codec: Codec, seed: int, count: int, quantized: bool
) -> None:
    live, global_weights, momentum, *deltas = (random_values(seed + index, count, 1.0) for index in range(5))
    delta, sent = (codec.packed(codec.encode(vector), count) for vector in deltas)
    updates, state = OuterOptimizer(codec, 0.7, 0.9), OuterState(global_weights, momentum)
    expected = (
        live
        - (global_weights - sent.unpacked() if quantized else global_weights)
        + updates.apply(state, delta).global_weights
    )
    rebase(
        live, updates.step(state, delta), Difference(global_weights, sent) if quantized else global_weights
    )
    assert torch.equal(live, expected)


@given(
    seed=st.integers(0, 99),
    count=COUNTS,
    size=SIZES,
    weights=st.lists(st.integers(1, 1 << 40), min_size=1, max_size=9),
)
def test_average_of_nf2_values_matches_torch(seed, count, size, weights):
    packed = [
        NF2Z.packed(CODECS[index % 2].encode(random_values(seed + index, count, size)), count)
        for index in range(len(weights))
    ]
    decoded = list(zip(map(kernels.as_tensor, packed), weights, strict=True))
    average = average_with_agreement(list(zip(packed, weights, strict=True))).values
    assert average.numpy().tobytes() == by_torch(lambda: weighted_average(decoded)).numpy().tobytes()


@given(seed=st.integers(0, 99), count=COUNTS, offset=st.sampled_from([1, 8]))
def test_rebase_from_zero_ignores_old_values_at_any_alignment(seed, count, offset):
    weights, momentum, delta, base = (random_values(seed + index, count, 1.0) for index in range(4))
    step = OuterOptimizer(NF2(), 0.7, 0.9).step(OuterState(weights, momentum), delta)

    def change(old, from_zero):
        buffer = torch.ones(offset + count + 1)
        rebase(buffer[offset:-1].fill_(old), step, base, from_zero=from_zero)
        return buffer.numpy().tobytes()

    assert change(math.nan, True) == change(0.0, False) == by_torch(lambda: change(math.nan, True))


def two_tensors(count):
    return [
        TensorSpan("", start, stop, (stop - start,), "weight") for start, stop in pairwise((0, 700, count))
    ]


@pytest.mark.parametrize("wire", UPDATE_CODECS)
def test_encoding_a_difference_measures_the_subtrahend(wire):
    values, subtrahend, spans = random_values(0, 5000, 1.0), random_values(1, 5000, 1.0), two_tensors(5000)
    encode_difference(UPDATE_CODECS[wire], values, subtrahend, accumulator := MomentAccumulator(spans))
    torch.testing.assert_close(
        accumulator.moments(), moments_of_each(subtrahend, spans), rtol=1e-4, atol=1e-4
    )


@pytest.mark.parametrize("wire", UPDATE_CODECS)
def test_gathered_blocks_match_the_decoded_values(wire):
    codec, count, parts = UPDATE_CODECS[wire], 13_001, [slice(4096, 8192), slice(12_288, 13_001)]
    data = codec.encode(random_values(0, count, 1.0))
    expected = by_torch(lambda: torch.cat([codec.decode(data, count)[at] for at in parts]))
    assert torch.equal(EncodedValues(codec, data, count).gather(parts), expected)


@pytest.mark.sweep
@pytest.mark.parametrize("wire", UPDATE_CODECS)
def test_blocks_of_a_lazy_state_make_up_its_encoding(wire):
    codec, count = UPDATE_CODECS[wire], STREAM_BLOCK + HASHED_BLOCK + 3
    weights, momentum, delta = (random_values(seed, count, 1.0) for seed in range(3))
    optimizer, before, data = (
        OuterOptimizer(codec, 0.7, 0.9),
        OuterState(weights, momentum),
        codec.encode(delta),
    )
    after, spans = optimizer.apply(before, codec.decode(data, count)), two_tensors(count)

    def check():
        state, accumulator = (
            LazyOuterState(optimizer, before, EncodedValues(codec, data, count)),
            MomentAccumulator(spans),
        )
        assembled = bytearray(8 * count)
        for offset, block in state.encoded_blocks(accumulator):
            assembled[offset : offset + len(block)] = block
        assert assembled == encode_state(after) == encode_state(state.materialize())
        torch.testing.assert_close(
            accumulator.moments(), moments_of_each(after.global_weights, spans), rtol=1e-3, atol=1e-3
        )

    check()
    by_torch(check)


def test_strided_views_are_read_correctly() -> None:
    values = random_values(1, 2000, 1.0)[::2]
    assert NF2().encode(values) == NF2().encode(values.clone())
    assert torch.equal(weighted_average([(values, 3)]), values)


@given(probe_bytes=st.lists(st.integers(0, 255), max_size=150))
def test_integer_moves_match_torch(probe_bytes: list[int]) -> None:
    keys = KeySequence(bytes(32), b"log")
    moves = [Move(keys.key(number), byte, rate_units(1e-4, 10.0)) for number, byte in enumerate(probe_bytes)]

    def moved() -> Tensor:
        state = IntegerState.rounded(
            {"a": torch.ones(70, 30), "b": torch.full((100,), 1e-6)}, torch.device("cpu")
        )
        state.add(moves)
        return state.values

    assert torch.equal(moved(), by_torch(moved))


@pytest.mark.parametrize("width", [3, 600])
def test_perturbation_matches_torch(width: int) -> None:
    torch.manual_seed(0)
    model = torch.nn.ModuleDict(
        {"layers": torch.nn.ModuleList(torch.nn.Linear(width, width) for _ in range(2))}
    )
    grid = Grid.for_weights(model.state_dict())
    weights, inputs = torch.randn(grid.size), torch.randn(4, width)
    key = KeySequence(bytes(32), b"log").key(1)

    def outputs_of_probe() -> list[Tensor]:
        outputs: list[Tensor] = []

        def loss() -> Tensor:
            values = inputs
            for layer in model["layers"]:
                values = layer(values)
            outputs.append(values)
            return values.square().mean()

        Prober(model, grid, weights).slope(loss, key, 1e-3)
        return outputs

    for one, other in zip(outputs_of_probe(), by_torch(outputs_of_probe), strict=True):
        assert torch.equal(one, other)
