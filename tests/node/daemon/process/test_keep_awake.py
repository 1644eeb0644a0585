"""The node keeps the machine awake while it works, and never after it has ended."""

import os
import subprocess
import sys
import threading

import psutil
import pytest
import trio

from gossamer.node.daemon.process.keep_awake import POLL_S, CommandLock, WindowsLock, keep_awake, may_sleep
from gossamer.node.status import EMPTY_STATUS, PauseStatus
from tests.cli.fake_node import status_of

WAIT_S = 60
with_pipes = pytest.mark.skipif(sys.platform == "win32", reason="Windows needs no command")


def wait_until(condition):
    for _ in range(100 * WAIT_S):
        if condition():
            return
        threading.Event().wait(0.01)
    raise AssertionError("the condition never held")


@pytest.fixture
def held(tmp_path, monkeypatch):
    """Stand in for the system's tools, which run their last argument. The returned file exists meanwhile."""
    marker = tmp_path / "held"
    for name in ("systemd-inhibit", "caffeinate"):
        tool = tmp_path / name
        tool.write_text(f'#!/bin/sh\nfor last; do :; done\ntouch "{marker}"\n"$last"\nrm "{marker}"\n')
        tool.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    return marker


async def test_the_machine_may_sleep_only_while_the_node_has_nothing_to_do(autojump_clock):
    states, status = [], EMPTY_STATUS

    async def get_status():
        return status

    async with trio.open_nursery() as nursery:
        nursery.start_soon(
            keep_awake, WindowsLock(lambda flags: states.append(flags.value) or 1), get_status, lambda: False
        )
        for phase, stage, is_awake in [
            ("starting", None, True),
            ("training", None, True),
            ("training", "pausing", True),
            ("paused", "paused", False),
            ("paused", "resuming", True),
            ("idle", None, False),
            ("finished", None, False),
            ("merging", None, True),
        ]:
            status = status_of(0, phase=phase, pause=stage and PauseStatus(stage=stage))
            await trio.sleep(1.5 * POLL_S)
            assert states[-1] == 0x80000000 + is_awake, (phase, stage)
        nursery.cancel_scope.cancel()
    assert states[-1] == 0x80000000


@with_pipes
def test_a_lock_can_be_taken_again_and_leaves_no_process(held):
    before, lock = psutil.Process().children(), CommandLock(["systemd-inhibit", "cat"])
    for _ in range(2):
        lock.hold()
        wait_until(held.exists)
        lock.hold()
        assert len(psutil.Process().children()) == len(before) + 1
        lock.release()
        wait_until(lambda: not held.exists())
        assert psutil.Process().children() == before


@with_pipes
def test_the_lock_ends_when_its_process_is_killed(held):
    program = "from gossamer.node.daemon.process.keep_awake import *; (lock := system_lock()).hold(); input()"
    with subprocess.Popen([sys.executable, "-P", "-c", program], stdin=subprocess.PIPE) as node:
        wait_until(held.exists)
        node.kill()
        wait_until(lambda: not held.exists())


@with_pipes
@pytest.mark.parametrize("command", ["false", "gossamer-no-such-tool"])
async def test_a_missing_or_refusing_tool_is_reported_once(command, monkeypatch, log_entries):
    async def training():
        return status_of(0)

    monkeypatch.setattr("gossamer.node.daemon.process.keep_awake.POLL_S", 0.01)
    with trio.fail_after(WAIT_S):
        await keep_awake(CommandLock([command]), training, lambda: False)
    (event,) = log_entries
    assert (event["log_level"], command in event["reason"]) == ("info", True)


@pytest.mark.parametrize("cause", ["hours", "no-train"])
def test_a_node_that_others_rely_on_stays_awake_until_the_run_is_finished(cause):
    fields = {"pause": PauseStatus(stage="paused", cause=cause), "is_keeper": cause == "no-train"}
    assert [may_sleep(status_of(0, phase=phase, **fields)) for phase in ("paused", "finished")] == [
        False,
        True,
    ]


def test_a_pause_for_the_gpu_keeps_the_machine_awake_so_that_training_resumes():
    assert not may_sleep(status_of(0, phase="paused", pause=PauseStatus(stage="paused", yields_to="gpu")))


def test_on_battery_the_machine_may_sleep_once_the_checkpoint_is_written():
    pauses = [PauseStatus(stage="pausing"), PauseStatus(stage="paused", cause="hours"), None]
    assert [may_sleep(status_of(0, pause=each), saves_battery=True) for each in pauses] == [False, True, True]
