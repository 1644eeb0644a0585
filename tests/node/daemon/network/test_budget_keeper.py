"""The keeper of the traffic limits stores its count, warns, and disconnects the node."""

import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from gossamer.node.daemon.network.budget_keeper import UNSAVED_BYTES_MAX, BudgetKeeper
from gossamer.node.downloads.meter import HubMeter
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.traffic_count import DAY_S, DayTraffic
from gossamer.node.peers.contact import Contact
from tests.conftest import LogEntries
from tests.gossip.world import MemoryDisk

NOON = 20_000.5 * DAY_S
PATH = "day_traffic.json"


class FakeContact:
    """The part of a Contact that the budget keeper uses, with traffic counters that the test sets."""

    def __init__(self) -> None:
        self.sent = self.received = 0
        self.reputation = SimpleNamespace(pause_reason="")
        self.transport = SimpleNamespace(
            traffic=lambda: SimpleNamespace(bytes_sent=self.sent, bytes_received=self.received)
        )

    async def pause(self, why: str) -> None:
        self.reputation.pause_reason = why

    def resume(self) -> None:
        self.reputation.pause_reason = ""


async def keeper_on(disk: MemoryDisk, contact: FakeContact, **changes: Any) -> BudgetKeeper:
    settings: dict[str, Any] = {"config": NodeConfig, "wall_time_s": lambda: NOON}
    keeper = BudgetKeeper(cast(Contact, contact), disk=disk, **settings | changes)
    await keeper.load()
    return keeper


async def test_count_is_saved_periodically_and_survives_a_restart() -> None:
    disk, contact = MemoryDisk(), FakeContact()
    keeper = await keeper_on(disk, contact)
    contact.sent = UNSAVED_BYTES_MAX - 1
    await keeper._poll()
    assert disk.files == {}
    contact.received = 1
    await keeper._poll()
    assert json.loads(disk.files[PATH])["bytes_sent"] == UNSAVED_BYTES_MAX - 1
    contact.sent += 5
    await keeper.finish()
    again, now = FakeContact(), NOON
    config = NodeConfig(upload_bytes_per_day_max=UNSAVED_BYTES_MAX)
    later = await keeper_on(disk, again, config=lambda: config, wall_time_s=lambda: now)
    await later._poll()
    assert again.today == DayTraffic(20_000, UNSAVED_BYTES_MAX + 4, 1)
    # The budget is already spent, so the node pauses before sending anything.
    assert "budget is spent" in again.reputation.pause_reason
    now += DAY_S
    await later._poll()
    assert again.reputation.pause_reason == ""


@pytest.mark.parametrize("damaged", [b"", b"{}x", b'{"day":-1}', b'{"day":1,"else":2}', b"\xff\xfe"])
async def test_a_damaged_file_does_not_restore_the_limit(damaged: bytes) -> None:
    disk = MemoryDisk()
    disk.files[PATH] = damaged
    with pytest.raises(OSError, match=r"\w"):
        await keeper_on(disk, FakeContact())
    assert disk.files[PATH] == damaged


async def test_a_monthly_limit_covers_earlier_processes_and_follows_the_settings(
    log_entries: LogEntries,
) -> None:
    disk, contact, now = MemoryDisk(), FakeContact(), NOON
    config = NodeConfig(traffic_bytes_per_month_max=1000)
    for _ in range(3):
        contact, now = FakeContact(), now + DAY_S
        keeper = await keeper_on(disk, contact, config=lambda: config, wall_time_s=lambda: now)  # noqa: B023
        contact.sent, contact.received = 100, 200
        await keeper._poll()
        await keeper._poll()
        await keeper.finish()
    assert [entry["setting"] for entry in log_entries] == ["traffic_bytes_per_month_max"]
    contact.sent += 100
    await keeper._poll()
    assert contact.reputation.pause_reason.startswith("this month's data budget is spent: 1000 B")
    config = NodeConfig(traffic_bytes_per_month_max=2000)
    await keeper._poll()
    assert contact.reputation.pause_reason == ""


async def test_downloads_from_the_hub_are_added_and_stored(tmp_path: Path) -> None:
    disk, contact, meter = MemoryDisk(), FakeContact(), HubMeter(tmp_path / "config.toml", tmp_path)
    keeper = await keeper_on(disk, contact, meter=meter)
    meter.record(700)
    await keeper._poll()
    await keeper._poll()
    assert json.loads(disk.files[PATH])["bytes_received"] == contact.today.bytes_received == 700
