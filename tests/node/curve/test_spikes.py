"""A spike is distinguished from overfitting, hard data and noise, and each gets its own warning."""

import pytest

from gossamer.node.curve.history import Curve, Measurement
from gossamer.node.curve.measuring import is_point_urgent
from gossamer.node.curve.warning import rise_warning
from gossamer.node.status import CurvePoint

FIRST_STEP, GAP = 10_000, 100
"""The points lie late in a run, and span a small part of it."""


def curve_of(held_out, training=None, *, gap=GAP, is_final=False):
    """The training loss equals the held-out loss unless it is given."""
    curve = Curve()
    for height, (loss, trained) in enumerate(zip(held_out, training or held_out, strict=True), 1):
        point = CurvePoint(step=FIRST_STEP + gap * height, height=height, loss=loss)
        ends = is_final and height == len(held_out)
        curve = curve.with_point(Measurement(point, [loss] * 16), training_loss=trained, is_final=ends)
    return curve


def warning(curve, initial=None):
    return rise_warning(curve, initial=initial, remedy="REMEDY")


def test_a_late_spike_is_reported_at_its_third_point_with_the_remedy():
    assert not warning(curve_of([3.0, 2.9, 8.0, 8.0]))
    curve = curve_of([3.0, 2.9, 8.0, 8.0, 8.0])
    assert curve.spikes.has_diverged
    assert curve.summary().rising
    assert "from 2.9000 at step 10,200 to 8.0000" in warning(curve)
    assert "REMEDY" in warning(curve)
    assert "overfitting" not in warning(curve)


@pytest.mark.parametrize(
    ("held_out", "training", "gap"),
    [
        pytest.param([3, 8, 8, 3, 8, 8], None, GAP, id="two brief spikes"),
        pytest.param([3, 8, 8, 8, 8], None, 10, id="few steps"),
        pytest.param([3, 3.4, 3.4, 3.4], None, GAP, id="small rise"),
        pytest.param([3, 3, 3, 3], [3, 8, 8, 8], GAP, id="hard data"),
        pytest.param([3, 4, 5, 6], [3, 2, 1, 0.5], GAP, id="overfitting"),
        pytest.param([3, 8, 8, 8], [None] * 4, GAP, id="unknown training loss"),
    ],
)
def test_only_a_large_and_lasting_rise_of_both_losses_is_a_divergence(held_out, training, gap):
    assert not curve_of(held_out, training, gap=gap).spikes.has_diverged


def test_overfitting_is_named_as_such():
    text = warning(curve_of([3, 4, 5, 6], [3, 2, 1, 0.5]))
    assert "overfitting" in text
    assert "learning rate" not in text
    assert "REMEDY" not in text


def test_both_causes_are_named_if_the_training_loss_is_unknown():
    text = warning(curve_of([3, 8, 8, 8], [None] * 4))
    assert "overfitting, or the learning rate" in text


def test_a_rise_that_is_trivial_beside_the_gain_is_no_warning():
    assert not warning(curve_of([4.24, 0.115, 0.138], is_final=True))
    assert warning(curve_of([1.30, 1.20, 1.25], is_final=True))
    assert warning(curve_of([10.8, 3.0, 3.2], is_final=True))


def test_a_late_joiner_counts_the_gain_from_the_initial_model():
    curve = curve_of([0.115, 0.138], is_final=True)
    assert warning(curve)
    assert not warning(curve, initial=4.24)


@pytest.mark.parametrize(
    ("held_out", "good"),
    [([5, 4, 3, 3.05], [1, 2, 3, 4]), ([4, 3, 3.3, 8], [1, 2]), ([4, 3, 8, 3, 2.9], [4, 5])],
)
def test_merges_are_good_only_between_good_points(held_out, good):
    assert list(curve_of(held_out).spikes.good_heights) == good


def test_an_early_merge_that_a_rollback_has_restored_is_no_spike():
    spikes = curve_of([5, 4, 3]).spikes.restarted(4)
    for height in range(4, 9):
        spikes = spikes.with_point(CurvePoint(step=FIRST_STEP * height, height=height, loss=5.0), 5.0)
    assert not spikes.stays_far


def test_points_are_urgent_only_until_a_spike_is_confirmed_or_ruled_out():
    def is_urgent(curve, training):
        return is_point_urgent(curve, curve.last_step + GAP, training)

    assert not is_urgent(curve_of([3, 3]), 3.2)
    assert is_urgent(curve_of([3, 3]), 4.0)
    assert not is_urgent(curve_of([3, 3], [3, 4]), 4.0)
    assert is_urgent(curve_of([3, 8, 8]), 8.0)
    assert not is_urgent(curve_of([3, 8, 8, 8]), 8.0)
