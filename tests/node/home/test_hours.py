"""The daily hours, and how they combine with ``pause`` and ``resume``, on an injected clock."""

import contextlib
import struct
import sys
import time
from types import SimpleNamespace

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from gossamer.common.errors import GossamerError
from gossamer.gossip.notifier import ChangeNotifier
from gossamer.netsim.world.disk import SimDisk
from gossamer.node.home.hours import Hours
from gossamer.node.home.machine_time import machine_time
from gossamer.node.progress.pause import CLOCK_POLL_S, FILE, RETRY_S, Pause, check_standby, starts_paused
from gossamer.training.spec.run_spec import parse_run_spec

HOUR = 3600
NIGHTS = Hours.parse("22:00-07:00")


@pytest.mark.parametrize(
    ("text", "inside"),
    [("22:00-02:00", [0, 1, 22, 23]), ("9-11, 23-24", [9, 10, 23]), ("22:30-0:00", [23])],
)
def test_a_range_includes_its_start_but_not_its_end(text, inside):
    hours = Hours.parse(text)
    assert [hour for hour in range(24) if hours.contains(hour * HOUR, time.gmtime)] == inside


@pytest.mark.parametrize("text", ["always", "0-24", "7-22,22-7"])
def test_the_whole_day_is_no_restriction(text):
    assert Hours.parse(text) is None


@pytest.mark.parametrize("text", ["", "22", "7-7", "22-25", "24-0", "10pm-7am", "22:60-7", "1-2," * 30])
def test_invalid_hours_are_refused(text):
    with pytest.raises(ValueError, match="expected"):
        Hours.parse(text)


@given(st.lists(st.sampled_from(["1-", "22", "0-24", ":30", ",", " ", "7", "x"]), max_size=6).map("".join))
def test_any_text_is_refused_or_survives_formatting(text):
    hours = None
    with contextlib.suppress(ValueError):
        hours = Hours.parse(text)
    assert Hours.parse(str(hours or "always")) == hours


@pytest.mark.parametrize(
    ("text", "shift", "wait"), [("22-23", 1, 21), ("22-23", -1, 23), ("2:30-4", 1, 2), ("2-3", 1, 25)]
)
def test_hours_follow_a_change_of_the_clocks_at_two(text, shift, wait):
    def local_time(at_s):
        return time.gmtime(at_s + shift * HOUR * (at_s >= 2 * HOUR))

    assert Hours.parse(text).next_start_s(0, local_time) == wait * HOUR


class Machine:
    """Its wall clock moves only in jumps, as after a sleep."""

    def __init__(self, nursery):
        self.hour = 12
        self.runtime = SimpleNamespace(
            disk=SimDisk(), wall_time_s=lambda: self.hour * HOUR, local_time=time.gmtime
        )
        self.options = SimpleNamespace(trains=True, hours=NIGHTS)
        self.pause = Pause(self.runtime, self.options, ChangeNotifier())
        nursery.start_soon(self.pause.run)

    async def at(self, hour, *, survives_restart=True):
        """Return the cause of the pause and its remaining hours, or None if the node trains."""
        self.hour = hour
        await trio.sleep(CLOCK_POLL_S + 1)
        if survives_restart:
            assert await starts_paused(self.runtime, self.options) == self.pause.is_wanted
        status = self.pause.status()
        return status and (status.cause, status.resumes_in_s and status.resumes_in_s / HOUR)


async def test_a_resume_outside_the_hours_lasts_until_they_next_end(autojump_clock, nursery):
    machine = Machine(nursery)
    assert await machine.at(12) == ("hours", 10)
    machine.pause.cancel()
    assert [await machine.at(hour) for hour in (12, 23, 31, 46)] == [None, None, ("hours", 15), None]


async def test_changed_hours_apply_at_once_and_leave_a_requested_pause(autojump_clock, nursery):
    machine = Machine(nursery)
    machine.pause.cancel()
    machine.options.hours = Hours.parse("13-14")
    machine.pause.reconfigure(machine.options)
    assert [await machine.at(hour) for hour in (12, 13, 14)] == [("hours", 1), None, ("hours", 23)]
    machine.pause.request(HOUR)
    machine.options.hours = None
    machine.pause.reconfigure(machine.options)
    assert [await machine.at(hour) for hour in (14, 15)] == [("request", 1), None]


async def test_a_pause_outlasts_the_hours_and_a_timed_one_returns_to_them(autojump_clock, nursery):
    machine = Machine(nursery)
    machine.pause.request(None)
    assert await machine.at(23) == ("request", None)
    machine.pause.request(9 * HOUR)
    assert [await machine.at(hour) for hour in (24, 33, 46)] == [("request", 22), ("hours", 13), None]


async def test_a_failed_start_is_repeated_but_a_finished_run_stays_paused(autojump_clock, nursery):
    machine = Machine(nursery)
    await machine.at(22)
    machine.pause.failed_to_resume(GossamerError("the GPU is full"))
    assert machine.pause.status().resumes_in_s == RETRY_S
    assert (await machine.at(23), machine.pause.problem) == (None, "")
    await machine.at(32)
    machine.pause.follow_run(is_finished=True)
    assert await machine.at(47, survives_restart=False) == ("request", None)


async def test_a_damaged_file_does_not_end_a_pause(autojump_clock, nursery):
    machine = Machine(nursery)
    await machine.runtime.disk.write_atomic(FILE.path, b'{"paused": tr')
    with pytest.raises(OSError, match="truncated"):
        await machine.at(12)


@pytest.mark.parametrize(
    ("trains", "hours", "flag"), [(False, None, "--no-train"), (True, NIGHTS, "--hours")]
)
def test_one_byte_mode_refuses_both_options(trains, hours, flag):
    with pytest.raises(GossamerError, match=f"{flag} is not available.* one-byte"):
        check_standby(
            parse_run_spec('name = "probes"\ninit = "shared"\n[one_byte]'), trains=trains, hours=hours
        )


@pytest.mark.skipif(sys.platform == "win32", reason="Windows keeps its time zone in no file")
def test_the_local_time_follows_a_change_of_the_machine_s_zone(tmp_path, monkeypatch):
    monkeypatch.setenv("TZ", f":{tmp_path / 'localtime'}")
    for hours in (0, 6):
        zone = struct.pack(">4s16x6llbb4s", b"TZif", 0, 0, 0, 0, 1, 4, hours * HOUR, 0, 0, b"ABC")
        (tmp_path / "localtime").write_bytes(zone)
        assert machine_time(9 * HOUR).tm_hour == 9 + hours
