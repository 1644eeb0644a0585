"""A rising held-out loss is told apart from noise, and the curve stays bounded."""

import math
import random
import statistics
from itertools import pairwise

import pytest
from msgspec.structs import replace

from gossamer.node.curve.history import POINTS_MAX, BestMerge, Curve, Measurement
from gossamer.node.curve.warning import rise_warning
from gossamer.node.history.run_history import RunHistory
from gossamer.node.history.training_record import training_record
from gossamer.node.status import CurvePoint
from tests.cli.fake_node import MERGE


def measurement(height, blocks):
    return Measurement(CurvePoint(step=10 * height, height=height, loss=statistics.fmean(blocks)), blocks)


def warning(curve):
    return rise_warning(curve, initial=None)


def curves(losses, *, noise=0.0, seed=0):
    """Yield the curve after each merge. ``noise`` is the standard deviation of each block's loss."""
    rng, curve = random.Random(seed), Curve()
    for height, loss in enumerate(losses, 1):
        blocks = [loss + rng.gauss(0, noise) for _ in range(16)]
        curve = curve.with_point(measurement(height, blocks), is_final=height == len(losses))
        yield curve


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("noise", [0.01, 0.1])
def test_noisy_learning_curve_raises_no_alarm(seed, noise):
    losses = [2.0 + 2.0 / math.sqrt(height) for height in range(1, 60)]
    assert not any(warning(curve) for curve in curves(losses, noise=noise, seed=seed))


@pytest.mark.parametrize(
    "losses",
    [
        [3.0, 2.5, 4.0, 3.5, 2.4, 2.3],
        [*(3.0 - 0.01 * height for height in range(40)), 3.0, 3.0, 3.0, 3.0, 2.5],
        [3.0, 2.0, 2.01, 2.015, 2.01, 2.015],
        [0.5, 0.007, 0.01, 0.02, 0.023, 0.024],
    ],
    ids=["spike", "late bump", "plateau", "near zero"],
)
def test_brief_or_small_rise_raises_no_alarm(losses):
    assert not any(curve.is_rising for curve in curves(losses))


def test_rise_in_one_part_of_the_sample_is_noise():
    assert not measurement(2, [6.0] + [2.0] * 15).is_worse_than(measurement(1, [2.0] * 16))
    assert measurement(2, [2.25] * 16).is_worse_than(measurement(1, [2.0] * 16))


def test_lasting_rise_is_reported_from_its_third_point():
    history = list(curves([3.0, 1.7, 2.0, 2.6, 3.3, 4.4]))
    assert [curve.is_rising for curve in history] == [False] * 4 + [True] * 2
    assert "from 1.7000 at step 20 to 4.4000 at step 60" in warning(history[-1])


def test_worse_final_merge_is_reported_at_once():
    assert [curve.is_rising for curve in curves([3.0, 1.7, 2.0])] == [False, False, True]


def test_initial_model_is_never_the_lowest_merge():
    curve = Curve().with_point(measurement(0, [1.0])).with_point(measurement(1, [2.0]))
    assert curve.lowest.point.height == 1


def test_points_of_an_abandoned_branch_are_replaced():
    *_, curve = curves([3.0, 2.9, 2.8, 2.7])
    points = curve.with_point(measurement(3, [2.5] * 16)).points
    assert [(point.height, point.loss) for point in points] == [(1, 3.0), (2, 2.9), (3, 2.5)]


def test_long_curve_is_thinned_evenly_and_keeps_its_ends_and_minimum():
    *_, curve = curves([1.0 + abs(height - 333) / 1000 for height in range(1, 1001)])
    heights = [point.height for point in curve.points]
    assert len(heights) == POINTS_MAX
    assert {1, 333, 1000} <= set(heights)
    assert max(later - earlier for earlier, later in pairwise(heights)) <= 12


@pytest.mark.parametrize(("last", "is_clear"), [(2.004, False), (2.5, True)])
def test_a_merge_is_called_best_only_beyond_noise(last, is_clear):
    *_, curve = curves([3.0, 2.0, last])
    summary = replace(curve, best=BestMerge(curve.lowest.point, None, 0)).summary()
    assert (summary.best.height, summary.best_is_clear) == (2, is_clear)
    assert (training_record(RunHistory(), summary).best is not None) == is_clear


def with_best(curve, **report):
    return replace(curve, best=BestMerge(curve.lowest.point, replace(MERGE, **report), 0))


def test_the_sample_alone_seldom_chooses_the_luckiest_of_many_equal_merges():
    finals = [
        with_best([*curves([2.0] * 50, noise=0.5, seed=seed)][-1], loss_merged=None) for seed in range(100)
    ]
    assert sum(curve.worse_points > 0 for curve in finals) > 20
    assert sum(curve.better_merge() is not None for curve in finals) < 5


@pytest.mark.parametrize(
    ("rise", "on_all_data", "is_chosen"),
    [(1.0, None, True), (1.0, 0.01, False), (1.0, -0.3, False), (0.3, None, False), (0.3, 0.3, True)],
)
def test_all_held_out_data_has_the_last_word_on_the_best_merge(rise, on_all_data, is_chosen):
    curve = Curve(sample_share=0.05).with_point(measurement(1, [2.0] * 16))
    curve = with_best(curve.with_point(measurement(2, [2.4 + rise, 1.6 + rise] * 8)), loss_merged=2.0)
    curve = replace(curve, final_loss=on_all_data and 2.0 + on_all_data)
    assert (curve.better_merge() is not None) == is_chosen
