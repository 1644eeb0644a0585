"""``pause`` and ``resume``, and how the views show a pause."""

import json

import pytest
from msgspec.structs import replace

from gossamer.cli.commands import pause
from gossamer.cli.exit_codes import ExitCode
from gossamer.node.status import PauseStatus
from tests.cli.fake_node import running, status_of


def paused(stage="paused", **pause):
    return status_of(0, phase="paused", pause=PauseStatus(stage=stage, **pause))


def handlers(*statuses):
    """Return the handlers of a node that reports ``statuses`` in turn, and then stays at the last one."""
    left = [*statuses]

    async def status(_):
        return left.pop(0) if len(left) > 1 else left[0]

    async def accept(_):
        return {"was_paused": statuses[0].pause is not None}

    return {"status": status, "pause": accept, "resume": accept}


@pytest.fixture(autouse=True)
def _poll_fast(monkeypatch):
    monkeypatch.setattr(pause, "POLL_S", 0.001)


def test_pause_returns_once_the_device_is_free(gossamer, home):
    with running(home, handlers(paused("pausing"), paused("pausing"), paused(resumes_in_s=3599.0))):
        shown = gossamer("pause", "--for", "1h").out
        assert "free for another 1h" in shown
        assert "gossamer resume" in shown
        assert json.loads(gossamer("pause", "--json").out)["pause"]["stage"] == "paused"
        assert gossamer("pause", "--for", "1h30m").code == ExitCode.OK
        assert gossamer("pause", "--for", "400d").code == ExitCode.USAGE


def test_the_wait_is_bounded(gossamer, home, monkeypatch):
    monkeypatch.setattr(pause, "WAIT_S_MAX", 0.003)
    with running(home, handlers(paused("pausing"))):
        result = gossamer("pause")
    assert (result.code, "still pausing" in result.err) == (ExitCode.FAILED, True)


@pytest.mark.parametrize(
    ("statuses", "code", "text"),
    [
        ([paused("resuming"), status_of(0)], 0, "resumed"),
        ([status_of(0)], 0, "not paused"),
        ([paused("resuming"), paused(failure="the GPU is full")], ExitCode.FAILED, "the GPU is full"),
    ],
)
def test_resume_reports_the_outcome(gossamer, home, statuses, code, text):
    with running(home, handlers(*statuses)):
        result = gossamer("resume")
    assert (result.code, text in result.out + result.err) == (code, True)


def test_status_and_peers_show_who_is_paused(gossamer, node):
    status = paused()
    node.status = replace(status, peers=[replace(status.peers[0], phase="paused")])
    shown = gossamer("status").out
    assert "until you resume" in shown
    assert "1 paused" in shown
    assert "paused" in gossamer("peers").out
