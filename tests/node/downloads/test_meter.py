"""Downloads from the hub count towards a home's limits, whichever process makes them."""

import subprocess
import sys
from pathlib import Path

import pytest

from gossamer.common.processes import module_environment
from gossamer.node.downloads import hub, meter
from gossamer.node.downloads.hub_streams import HubStream
from gossamer.node.downloads.meter import HubMeter, count_download, counting_growth
from gossamer.training.data.files import remote


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> HubMeter:
    monkeypatch.setattr(meter, "_now_s", lambda: 1e9)
    return HubMeter(tmp_path / "config.toml", tmp_path)


def test_a_child_process_and_a_failed_download_are_counted_once(home: HubMeter, tmp_path: Path) -> None:
    def download() -> None:
        with counting_growth(tmp_path):
            (tmp_path / "incomplete").write_bytes(bytes(70_000))
            raise ConnectionError

    code = f"from {meter.__name__} import count_download; count_download(5)"
    with home.installed():
        subprocess.run([sys.executable, "-c", code], env=module_environment(), check=True, timeout=60)
        with pytest.raises(ConnectionError):
            download()
    count_download(11)
    assert sorted(each.bytes_received for each in home.collect()) == [5, 70_000]
    assert home.collect() == []


def test_streamed_data_waits_until_the_limit_is_raised(
    home: HubMeter, monkeypatch: pytest.MonkeyPatch
) -> None:
    def read_range(*arguments: object) -> bytes:
        count_download(600)
        return b"data"

    def sleep(_: float) -> None:
        if len(waits) > len(remote.RETRY_PAUSES_S):
            home.config_file.write_text("upload_bytes_per_day_max = 1")
        waits.append(1)

    waits: list[int] = []
    monkeypatch.setattr(hub, "read_range", read_range)
    monkeypatch.setattr(remote, "sleep", sleep)
    home.config_file.write_text('traffic_bytes_per_month_max = "1 kB"')
    read = HubStream("acme/notes", "ab" * 20, []).location(Path()).remote.read
    with home.installed():
        assert read("a", 0, 4) == read("a", 4, 4) == b"data"
        with pytest.raises(remote.DataWithheld) as refusal:
            remote.with_retries(lambda: read("a", 8, 4), retries=remote.COMMAND_RETRIES)
        assert "raise traffic_bytes_per_month_max" in refusal.value.why
        assert remote.with_retries(lambda: read("a", 8, 4)) == b"data"
    assert len(waits) > len(remote.RETRY_PAUSES_S)
