"""Moments are accumulated correctly block by block, with and without the kernels."""

import math
from itertools import pairwise

import pytest
import torch

from gossamer.training import kernels
from gossamer.training.codecs.normal import NF2
from gossamer.training.layout import TensorSpan
from gossamer.training.moments import MomentAccumulator, moments_of
from gossamer.training.outer.state import OuterOptimizer, OuterState

BOUNDS = (0, 1, 8, 1024, 1030, 5000, 70_000, 70_001)
SPANS = [TensorSpan(str(start), start, stop, (stop - start,), "weight") for start, stop in pairwise(BOUNDS)]


@pytest.fixture(autouse=True, params=["as installed", "by torch"])
def _arithmetic(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "by torch":
        monkeypatch.setattr(kernels, "_library", None)


def random_values(seed: int, count: int = BOUNDS[-1]) -> torch.Tensor:
    return torch.randn(count, generator=torch.Generator().manual_seed(seed))


def assert_moments(tally: MomentAccumulator, values: torch.Tensor) -> None:
    for span, moments in zip(SPANS, tally.moments(), strict=True):
        tensor = values[span.start : span.stop].double()
        assert moments.mean == pytest.approx(tensor.mean().item(), abs=1e-5)
        assert moments.variance == pytest.approx(tensor.var(correction=0).item(), abs=1e-5)


@pytest.mark.parametrize(("mean", "std"), [(0.0, 0.02), (1.0, 1e-3), (-300.0, 0.1), (0.02, 0.02)])
def test_moments_match_fp64_even_for_tiny_variance(mean: float, std: float) -> None:
    values = random_values(3, 200_001) * std + mean
    moments = moments_of(values)
    assert moments.mean == pytest.approx(values.double().mean().item(), rel=1e-6, abs=1e-6 * std)
    assert moments.variance == pytest.approx(values.double().var(correction=0).item(), rel=1e-5)


@pytest.mark.parametrize("block", [7, 1024, 5000, BOUNDS[-1]])
def test_blocks_may_end_anywhere(block: int) -> None:
    values, subtrahend, tally = random_values(1), random_values(2), MomentAccumulator(SPANS)
    for part, off in zip(values.split(block), subtrahend.split(block), strict=True):
        tally.add(part, off)
    assert_moments(tally, values - subtrahend)
    assert tally.subtrahend_square == pytest.approx(subtrahend.double().square().sum().item(), rel=1e-4)


def test_outer_step_accumulates_moments_of_the_new_weights() -> None:
    before, delta, tally = (
        OuterState(random_values(1), random_values(2)),
        random_values(3),
        MomentAccumulator(SPANS),
    )
    after = OuterState.empty(BOUNDS[-1])
    for at in (slice(0, 1280), slice(1280, BOUNDS[-1])):
        after.part(at).assign(OuterOptimizer(NF2(), 0.7, 0.9).step(before.part(at), delta[at]), tally)
    assert_moments(tally, after.global_weights)


@pytest.mark.parametrize("wrong", [math.nan, math.inf, -math.inf, 3e38])
def test_extreme_value_affects_only_its_own_tensor(wrong: float) -> None:
    values, tally = random_values(1), MomentAccumulator(SPANS)
    values[1027] = wrong
    tally.add(values)
    assert [moments.mean_square < 1e30 for moments in tally.moments()] == [True] * 3 + [False] + [True] * 3
