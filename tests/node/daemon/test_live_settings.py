"""Changes to config.toml apply to a running node, or are reported as awaiting a restart."""

from pathlib import Path

import pytest

from gossamer.common.errors import GossamerError
from gossamer.node.daemon.live_settings import LiveSettings
from gossamer.node.daemon.node_start import NodeStart
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.config_file import load_config
from gossamer.node.home.folder import Home
from gossamer.node.status import EMPTY_STATUS


def settings_of(folder: Path, text: str, **options: object) -> tuple[LiveSettings, Path]:
    home = Home.at(folder)
    home.create()
    home.config_file.write_text(text)
    config = load_config(home.config_file, {}, options).config
    return LiveSettings(NodeStart(home, config, bytes(32))), home.config_file


def test_limits_apply_and_other_settings_await_a_restart(tmp_path: Path) -> None:
    settings, file = settings_of(tmp_path, "threads = 2")
    rates: list[int] = []
    settings.follow(lambda config: rates.append(config.upload_bytes_per_s_max))
    file.write_text('threads = 3\nupload_bytes_per_s_max = "8 Mbit/s"')
    assert settings.annotate(EMPTY_STATUS).awaiting_restart == ["threads"]
    assert settings.config.threads == 2
    file.write_text("threads = 2")
    assert settings.annotate(EMPTY_STATUS).awaiting_restart == []
    assert rates == [NodeConfig().upload_bytes_per_s_max, 10**6, NodeConfig().upload_bytes_per_s_max]


@pytest.mark.parametrize(
    ("text", "hours"),
    [
        ('hours = "01:00-02:00"\n# a comment', "22:00-07:00"),
        ("", "22:00-07:00"),
        ('hours = "always"', "always"),
    ],
)
def test_an_option_holds_until_its_setting_changes(tmp_path: Path, text: str, hours: str) -> None:
    settings, file = settings_of(tmp_path, 'hours = "01:00-02:00"', hours="22:00-07:00", threads=4)
    file.write_text(text)
    assert settings.annotate(EMPTY_STATUS).awaiting_restart == []
    assert settings.config.hours == hours


@pytest.mark.parametrize("text", ["uplink_share = ", "uplink_shaer = 0.1", 'hours = "01:00-02:00"'])
def test_a_bad_file_is_reported_and_the_limits_remain(tmp_path: Path, text: str) -> None:
    def check(config: NodeConfig) -> None:
        if config.hours != "always":
            raise GossamerError("this run cannot be paused", fix="remove hours")

    settings, file = settings_of(tmp_path, "uplink_share = 0.2")
    settings.check = check
    file.write_text(text)
    assert settings.annotate(EMPTY_STATUS).problem.startswith("the changes to config.toml are not applied")
    assert (settings.config.uplink_share, settings.config.hours) == (0.2, "always")
    file.write_text("uplink_share = 0.3")
    assert settings.annotate(EMPTY_STATUS).problems == []
    assert settings.config.uplink_share == 0.3
