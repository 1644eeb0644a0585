"""A heartbeat's agent carries a member's version and device, and nothing else gets through."""

import msgspec
import pytest

from gossamer.gossip.membership.agent import Agent, with_device
from gossamer.gossip.messages import Label


@pytest.mark.parametrize("device", ["", "CPU, GPU unused", "2 x RTX 4060 Ti", "Tesla V100-SXM2-16GB"])
def test_a_device_arrives_as_it_was_sent(device):
    assert Agent.read(with_device("gossamer/0.8.0", device)) == ("0.8.0", device)


def test_a_long_name_is_cut_to_fit_a_heartbeat():
    agent = with_device("gossamer/10.10.10.dev", "Radeon™ " * 20)
    assert Agent.read(msgspec.convert(agent, Label)).device.startswith("Radeon Radeon")


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("gossamer/0.8.0 (\x1b[2J<b>\u202ehttp://a.example)", ("0.8.0", "2J b http a example")),
        ("gossamer/0.8.0 (a\nb)", ("", "")),
        ("gossamer/[red]0.8", ("", "")),
        ("gossamer/" + "1" * 50, ("", "")),
        ("", ("", "")),
    ],
)
def test_markup_and_control_characters_are_dropped(text, shown):
    assert Agent.read(text) == shown
