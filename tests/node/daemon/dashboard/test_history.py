"""The dashboard's history stays bounded and keeps its shape in long runs."""

from gossamer.node.daemon.dashboard.live import MERGES_MAX, POINTS_MAX, Curve, MergeMark, MergeMarks


def test_month_of_losses_is_downsampled_evenly() -> None:
    curve, seconds = Curve(), 30 * 86_400
    for second in range(0, seconds, 7):
        curve.add(float(second), second, 5.0 - 4.0 * second / seconds)
    points = curve.points()
    assert POINTS_MAX / 2 <= len(points.at_s) == len(points.step) == len(points.loss) < POINTS_MAX
    assert points.at_s[0] == 0.0
    assert points.at_s[-1] > 0.99 * seconds
    apart = [later - sooner for sooner, later in zip(points.at_s, points.at_s[1:], strict=False)]
    assert max(apart) < 3 * min(apart)
    assert all(
        abs(loss - (5.0 - 4.0 * at_s / seconds)) < 1e-3
        for at_s, loss in zip(points.at_s, points.loss, strict=True)
    )


def test_a_node_that_takes_no_steps_adds_no_points() -> None:
    curve = Curve()
    assert [curve.add(float(second), step=second // 10, loss=2.0) for second in range(30)].count(True) == 3


def test_merge_reported_by_several_nodes_is_marked_once() -> None:
    marks = MergeMarks()
    assert marks.add(MergeMark(1.0, 1, 4))
    assert not marks.add(MergeMark(1.2, 1, 4))
    for height in range(2, 5 * MERGES_MAX):
        assert marks.add(MergeMark(float(height), height, 4))
        assert len(marks.marks) < MERGES_MAX
    assert marks.marks[0].height == 1
