"""The inner rate and the outer momentum follow the contributors and the interval between merges."""

import pytest

from gossamer.training.outer.swarm_scaling import (
    FULL_GAIN_STEPS,
    SwarmGain,
    momentum_share,
    scaled_momentum,
    scaled_rate,
)
from gossamer.training.spec.run_spec import parse_run_spec

RUN = 'name = "run"\n[model]\ncontext = 10\n[train]\nbatch = 1\n[outer]\nvariance_correction = true\n'
SCALED = parse_run_spec(RUN + "scale_with_swarm = true")


@pytest.mark.parametrize(
    ("weights", "factor"),
    [([5], 1), ([5, 5], 2**0.5), ([5] * 4, 2), ([5] * 100, 8**0.5), ([1000, 1], 1)],
)
def test_gain_grows_with_the_root_of_the_contributors(weights, factor):
    scaling = SwarmGain()
    assert scaling.at(3) == 1
    scaling.merged(weights, 4)
    assert scaling.at(5) == pytest.approx(factor, abs=0.01)


def test_gain_falls_back_when_merges_are_rare_or_stop():
    scaling = SwarmGain()
    scaling.merged([5] * 4, 0)
    assert scaling.at(100 * FULL_GAIN_STEPS) == pytest.approx(1.01)
    scaling.merged([5] * 4, 2 * FULL_GAIN_STEPS)
    assert scaling.at(2 * FULL_GAIN_STEPS + 1) == pytest.approx(1.5)


@pytest.mark.parametrize(
    ("weights", "share"),
    [([150] * 4, 1), ([900] * 9, 1), ([30] * 4, 0.2), ([150] * 2, 1 / 3), ([150], 0)],
)
def test_momentum_needs_contributors_and_long_intervals(weights, share):
    assert momentum_share(SCALED, weights) == pytest.approx(share)
    assert momentum_share(parse_run_spec(RUN + "scale_with_swarm = false"), weights) == 1


def test_gain_raises_the_rate_by_its_root():
    assert scaled_rate(0.1, gain=4.0) == pytest.approx(0.2)
    assert scaled_rate(0.7, gain=1.0) == 0.7


def test_gain_shortens_the_inner_momentum():
    assert [scaled_momentum(0.6, gain) for gain in (1, 2, 3)] == pytest.approx([0.6, 0.2, 0])


def test_gain_depends_on_the_steps_in_a_rotation():
    whole = SwarmGain()
    rotating = SwarmGain(rotation=4)
    for step in range(0, 129, 16):
        rotating.merged([10] * 4, step)
        if step % 64 == 0:
            whole.merged([10] * 4, step)
    assert rotating.at(130) == whole.at(130) == 1.25
