"""What is compiled comes to the same bits as torch does, whatever the values."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TypeVar

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor

from gossamer.training import kernels
from gossamer.training.codecs.blocks import E3M0
from gossamer.training.codecs.codec import Codec, NotFinite
from gossamer.training.codecs.normal import NF2
from gossamer.training.one_byte.byte_code import rate_units
from gossamer.training.one_byte.directions import KeySequence
from gossamer.training.one_byte.integer_state import Grid, IntegerState, Move
from gossamer.training.one_byte.probing import Prober
from gossamer.training.outer.averaging import weighted_average
from gossamer.training.outer.rebasing import Difference, rebase
from gossamer.training.outer.state import OuterState, Updates

T = TypeVar("T")

pytestmark = pytest.mark.skipif(not kernels.available(), reason="there was no C compiler at the installation")

COUNTS = st.sampled_from([1, 2, 3, 5, 255, 256, 257, 1023, 1025, 4096 + 3])
SIZES = st.sampled_from([0.0, 1e-45, 1e-38, 1e-3, 1.0, 1e30])
CODECS = [NF2(), E3M0()]


def by_torch(work: Callable[[], T]) -> T:
    """What ``work`` comes to where nothing was compiled."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(kernels, "_library", None)
        return work()


def drawn(seed: int, count: int, size: float) -> Tensor:
    """Values of all signs, some of them zero or much larger than most."""
    generator = torch.Generator().manual_seed(seed)
    values = torch.randn(count, generator=generator)
    values[torch.rand(count, generator=generator) < 0.1] = 0.0
    values[torch.rand(count, generator=generator) < 0.01] *= 1000
    return values * size


@pytest.mark.parametrize("codec", CODECS, ids=repr)
@given(seed=st.integers(0, 99), count=COUNTS, size=SIZES)
def test_codecs(codec: Codec, seed: int, count: int, size: float) -> None:
    values = drawn(seed, count, size)
    data = codec.encode(values)
    assert data == by_torch(lambda: codec.encode(values))
    assert torch.equal(codec.decode(data, count), by_torch(lambda: codec.decode(data, count)))


@given(seed=st.integers(0, 99), count=COUNTS, size=SIZES)
def test_a_difference(seed: int, count: int, size: float) -> None:
    values, less = drawn(seed, count, size), drawn(seed + 1, count, size)
    assert NF2().encode(values, less) == by_torch(lambda: NF2().encode(values, less))


@pytest.mark.parametrize("codec", CODECS, ids=repr)
@pytest.mark.parametrize("wrong", [math.nan, math.inf, -math.inf])
def test_a_value_that_is_not_finite_is_refused(codec: Codec, wrong: float) -> None:
    values = torch.ones(300)
    values[299] = wrong
    with pytest.raises(NotFinite):
        codec.encode(values)


@given(
    seed=st.integers(0, 99), count=COUNTS, weights=st.lists(st.integers(1, 1 << 40), min_size=1, max_size=6)
)
def test_the_average(seed: int, count: int, weights: list[int]) -> None:
    inputs = [(drawn(seed + place, count, 1.0), weight) for place, weight in enumerate(weights)]
    assert torch.equal(weighted_average(inputs), by_torch(lambda: weighted_average(inputs)))


@given(
    seed=st.integers(0, 99),
    count=COUNTS,
    rate=st.floats(0.1, 1.5),
    memory=st.floats(0.0, 0.99),
    passed=st.floats(0.0, 1.0),
)
def test_the_outer_step(seed: int, count: int, rate: float, memory: float, passed: float) -> None:
    state = OuterState(drawn(seed, count, 1.0), drawn(seed + 1, count, 1e-3), passed)
    updates, delta = Updates(NF2(), rate, memory, warmup=0.5), drawn(seed + 2, count, 1e-3)
    after = updates.apply(state, delta)
    expected = by_torch(lambda: updates.apply(state, delta))
    assert torch.equal(after.anchor, expected.anchor)
    assert torch.equal(after.momentum, expected.momentum)


@pytest.mark.parametrize("codec", CODECS, ids=repr)
@given(seed=st.integers(0, 99), count=COUNTS)
def test_packed_values_are_taken_off_and_measured_without_being_unpacked(
    codec: Codec, seed: int, count: int
) -> None:
    values, packed = drawn(seed, count, 1.0), codec.packed(codec.encode(drawn(seed + 1, count, 1.0)), count)
    assert packed is not None
    told = packed.unpacked()
    assert torch.equal(kernels.without(values, packed), values - told)
    assert torch.equal(kernels.without(values, packed, out=values.clone()), values - told)
    blocks = [block.double().square().sum() for block in told.split(kernels.BLOCK)]
    torch.testing.assert_close(packed.squares(), torch.stack(blocks), rtol=1e-5, atol=0.0)


@pytest.mark.parametrize("codec", CODECS, ids=repr)
@given(seed=st.integers(0, 99), count=COUNTS, thinned=st.booleans())
def test_live_weights_come_onto_an_anchor_that_is_never_worked_out(
    codec: Codec, seed: int, count: int, thinned: bool
) -> None:
    live, anchor, momentum, *ways = (drawn(seed + place, count, 1.0) for place in range(5))
    delta, told = (codec.packed(codec.encode(way), count) for way in ways)
    updates, state = Updates(codec, 0.7, 0.9), OuterState(anchor, momentum)
    expected = live - (anchor - told.unpacked() if thinned else anchor) + updates.apply(state, delta).anchor
    rebase(live, updates.step(state, delta), Difference(anchor, told) if thinned else anchor)
    assert torch.equal(live, expected)


def test_views_of_every_second_value_are_read_as_such() -> None:
    values = drawn(1, 2000, 1.0)[::2]
    assert NF2().encode(values) == NF2().encode(values.clone())
    assert torch.equal(weighted_average([(values, 3)]), values)


@given(made=st.lists(st.integers(0, 255), max_size=150))
def test_moves_along_directions(made: list[int]) -> None:
    keys = KeySequence(bytes(32), b"log")
    moves = [Move(keys.key(number), byte, rate_units(1e-4, 10.0)) for number, byte in enumerate(made)]

    def moved() -> Tensor:
        state = IntegerState.rounded(
            {"a": torch.ones(70, 30), "b": torch.full((100,), 1e-6)}, torch.device("cpu")
        )
        state.add(moves)
        return state.values

    assert torch.equal(moved(), by_torch(moved))


@pytest.mark.parametrize("width", [3, 600])
def test_probes(width: int) -> None:
    torch.manual_seed(0)
    model = torch.nn.ModuleDict(
        {"layers": torch.nn.ModuleList(torch.nn.Linear(width, width) for _ in range(2))}
    )
    grid = Grid.under(model.state_dict())
    weights, inputs = torch.randn(grid.size), torch.randn(4, width)
    key = KeySequence(bytes(32), b"log").key(1)

    def seen() -> list[Tensor]:
        outputs: list[Tensor] = []

        def loss() -> Tensor:
            values = inputs
            for layer in model["layers"]:
                values = layer(values)
            outputs.append(values)
            return values.square().mean()

        Prober(model, grid, weights).slope(loss, key, 1e-3)
        return outputs

    for one, other in zip(seen(), by_torch(seen), strict=True):
        assert torch.equal(one, other)
