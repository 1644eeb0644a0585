"""The remaining time of a download, and the places that show it."""

import queue

import pytest
from msgspec.structs import replace

from gossamer.node.daemon.dashboard.scene import _doing
from gossamer.node.daemon.monitoring.progress_log import progress_text
from gossamer.node.description.texts import arrival_text
from gossamer.node.downloads import progress
from gossamer.node.downloads.progress import WINDOW_S, TimeLeft, logging_growth
from gossamer.node.status import EMPTY_STATUS, WeightsDownload


def test_the_estimate_follows_the_recent_rate():
    time_left = TimeLeft()
    assert time_left.update(10_000, 50) is None
    assert time_left.update(9000, 60) == pytest.approx(90)
    slow = [time_left.update(9000 - second, 60 + second) for second in range(1001)]
    assert slow[-1] == pytest.approx(8000)


def test_a_stalled_or_restarted_download_has_no_estimate():
    time_left = TimeLeft()
    time_left.update(200, 0)
    stalled = [time_left.update(100, second) for second in range(1, int(WINDOW_S) + 2)]
    assert (stalled[0], stalled[-1]) == (1, None)
    assert time_left.update(500, WINDOW_S + 10) is None
    assert time_left.update(400, WINDOW_S + 20) == pytest.approx(40)


def test_a_librarys_download_is_measured_by_its_folder(tmp_path, monkeypatch):
    lines = queue.Queue()
    monkeypatch.setattr(progress, "LOG_EVERY_S", 0.01)
    monkeypatch.setattr(progress, "log_download", lambda *line: lines.put(line))
    (tmp_path / "earlier").write_bytes(bytes(500))
    with logging_growth("downloading", tmp_path, 100):
        (tmp_path / "new").write_bytes(bytes(40))
        sizes = (lines.get(timeout=60)[1] for _ in range(1000))
        assert next(filter(None, sizes)) == 40


def test_the_terminal_the_status_and_the_dashboard_show_the_time():
    arrival = WeightsDownload(received=1 << 30, total=3 << 30, holders=[], remaining_s=840)
    status = replace(EMPTY_STATUS, arrival=arrival)
    for text in (progress_text(status), arrival_text(arrival), _doing(status)):
        assert text.endswith("1.0 GiB of 3.0 GiB, about 14m left")
