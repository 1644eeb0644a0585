"""The held-out curve in the status screen."""

import pytest

from gossamer.cli.views.status import status_lines
from gossamer.node.description.texts import CELLS_MAX, sparkline
from gossamer.node.status import CurvePoint, HeldOutCurve
from tests.cli.fake_node import status_of
from tests.node.result.canned import result_of

POINTS = [CurvePoint(step=600 * n, height=n, loss=loss) for n, loss in enumerate([4.5, 1.0, 2.0])]


@pytest.mark.parametrize(
    ("count", "best", "expected"),
    [
        (1, None, "held-out loss 4.5000 before training"),
        (2, POINTS[1], "█▁  held-out loss 4.5000 before training, 1.0000 at step 600"),
        (
            3,
            POINTS[1],
            "█▁▃  held-out loss 4.5000 before training, 2.0000 at step 1,200, best 1.0000 at step 600",
        ),
    ],
)
def test_curve_line_labels_every_loss(count, best, expected):
    curve = HeldOutCurve(
        points=POINTS[:count], best=best, sample_size=2048, rising=False, best_is_clear=count == 3
    )
    lines = dict(status_lines(status_of(0, curve=curve, unit="token", loss_at_start=4.2)))
    assert "eval" not in lines
    assert lines["curve"] == f"{expected}  (sample of 2,048 tokens)"


def test_a_result_replaces_the_figures_of_the_curve():
    curve, result = HeldOutCurve(points=POINTS, best=None, sample_size=9, rising=False), result_of(4.2, 2.1)
    lines = dict(status_lines(status_of(0, curve=curve, result=result)))
    assert dict(result.rows()).items() <= lines.items()
    assert lines["curve"] == "█▁▃"


def test_sparkline_of_a_long_or_flat_series():
    line = sparkline([9.0, *[1.0] * 198, 9.0])
    assert line == "█" + "▁" * (CELLS_MAX - 2) + "█"
    assert sparkline([2.0, 2.0]) == "▁▁"
