"""Loss curves stay bounded, ordered and evenly spaced."""

import itertools

from msgspec.structs import replace

from gossamer.node.history.loss_curves import CURVES_MAX, POINTS_MAX, LossCurve, add_loss, losses_in
from tests.cli.fake_node import PEERS, status_of


def test_long_curve_is_thinned_evenly():
    curve = LossCurve()
    for step in range(0, 200_000, 7):
        curve.add(step, 5 - step / 50_000)
    assert POINTS_MAX / 4 < len(curve.step) < POINTS_MAX
    assert curve.step[0] == 0
    assert curve.step[-1] > 199_000
    gaps = [later - earlier for earlier, later in itertools.pairwise(curve.step)]
    assert max(gaps) < 1.1 * min(gaps)
    assert curve.loss == [round(5 - step / 50_000, 4) for step in curve.step]


def test_steps_repeated_after_a_crash_replace_the_lost_ones():
    curve = LossCurve()
    for step, loss in [(10, 3.0), (10, 3.0), (20, 2.0), (30, 1.0), (15, 2.5)]:
        curve.add(step, loss)
    assert (curve.step, curve.loss) == ([10, 15], [3.0, 2.5])


def test_number_of_curves_is_bounded():
    curves = {}
    for step, number in itertools.product((1, 2), range(2 * CURVES_MAX)):
        add_loss(curves, str(number), step, 1.0)
    assert [curve.step for curve in curves.values()] == [[1, 2]] * CURVES_MAX


def test_steps_beyond_the_plan_are_ignored():
    honest, other = status_of(0).peers
    status = status_of(0, peers=[honest, replace(other, step=2**53)])
    assert [*losses_in(status)] == [(PEERS[0], 50, 2.75), (PEERS[1], 49, 2.8)]
