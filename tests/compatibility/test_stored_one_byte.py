"""One-byte runs of earlier releases resume in place. homes/README.md describes the homes."""

import contextlib
import json
from functools import partial
from pathlib import Path

import pytest

from tests.compatibility.answers import missing_keys, shape
from tests.compatibility.stored_homes import ANY_PORT, LOG, has_result, node, off_hours, status_when
from tests.compatibility.stored_homes import unpack as unpack
from tests.preloaded.shortcuts import shorten

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("hurried")]

PROBED_STATE = "9a399a15a42651befadb731e1d2687929de1c07c73a4bf5d83b7208855147fe4"


def stored_status(name):
    return json.loads(Path(f"{name}.status.json").read_text())


def test_one_byte_adapters_of_10bf192(unpack, ask):
    unpack("10bf192", "byte-a")
    stored, weights = stored_status("byte-a"), ask("export", "--out", "last")["weights_hash"]
    assert weights == "d720e27271ce233658984c2fbe052141716f2413e7901733026e455474add256"
    with node("--run", "one-byte.toml") as process:
        status = status_when(ask, process, lambda now: now["step"] > 44)
        entries = [json.loads(line) for line in LOG.read_text().splitlines() if '"resumed"' in line]
        assert [entry["step"] for entry in entries] == [44]
        for key in ("peer", "run_id", "private", "display_name"):
            assert status[key] == stored[key]
        assert list(missing_keys(shape(stored), shape(status))) == []
        points = stored["curve"]["points"]
        assert status["curve"]["points"][: len(points)] == points
        assert status["records"]["applied"] > stored["records"]["applied"]
        assert not status["records"]["forked"]
        ask("log", "verify")


class Member:
    """The running node of the home that was stored as ``name``."""

    def __init__(self, ask, process, name, home):
        self.name = name
        self.stored = stored_status(name)
        self.ask = partial(ask, home=home)
        self.status_when = partial(status_when, ask, process, home=home)

    def bootstrap(self):
        """Return the options with which another node finds this one."""
        return "--bootstrap", self.status_when(lambda now: now["addresses"])["addresses"][0]

    def assert_identity_is_kept(self, status):
        for key in ("peer", "run_id", "private", "display_name"):
            assert status[key] == self.stored[key]

    def assert_has_learned(self, status):
        points = self.stored["curve"]["points"]
        assert status["curve"]["points"][: len(points)] == points
        result = status["result"]
        assert result["loss_before"] == pytest.approx(self.stored["loss_at_start"], abs=0.01)
        assert result["loss_after"] < result["loss_before"]


@pytest.fixture
def start(ask, unpack):
    """A function that runs a home until the test ends."""

    def run(name, *options, home="home"):
        process = nodes.enter_context(node(*options, *ANY_PORT, home=home))
        return Member(ask, process, name, home)

    with contextlib.ExitStack() as nodes:
        yield run


def assert_probes_are_kept(member, *, step, run_step, cause):
    status = member.status_when(lambda now: now["phase"] == "paused" and now["records"]["state"])
    member.assert_identity_is_kept(status)
    assert (status["step"], status["run_step"], status["pause"]["cause"]) == (step, run_step, cause)
    assert (status["records"]["applied"], status["records"]["state"]) == (15_688, PROBED_STATE)


def agrees_with_the_other_member(status):
    return status["records"]["agree"] and status["reading"] and status["reading"]["members"] == 2


def test_a_one_byte_run_of_203026f_takes_exactly_its_remaining_steps(unpack, start, monkeypatch):
    unpack("203026f", "byte-b", "byte-a")
    with monkeypatch.context() as patch:
        shorten(patch, {"node.one_byte.mode.RETURN_S": 0.0})  # The other member is not running yet.
        friend = start("byte-b")
    assert_probes_are_kept(friend, step=18, run_step=68, cause="request")
    model = ("--model", "./base", "--one-byte", "--name", "stored-one-byte", "--private")
    data = ("--data", "chats.jsonl", "--share-data", "--epochs", "6")
    founder = start("byte-a", *model, *data, *off_hours(), *friend.bootstrap(), home="byte-a")
    assert_probes_are_kept(founder, step=51, run_step=69, cause="hours")

    # The friend takes all the remaining steps, so their number does not depend on speed.
    friend.status_when(lambda now: now["run_step"] == 69)
    friend.ask("resume")
    friend.status_when(has_result)
    founder.ask("resume")
    states = set()
    for member, step in ((founder, 51), (friend, 18 + 66)):
        end = member.status_when(lambda now: has_result(now) and agrees_with_the_other_member(now))
        member.assert_has_learned(end)
        assert end["held_out_digest"] == founder.stored["held_out_digest"]
        assert (end["step"], end["reading"]["epochs"]) == (step, pytest.approx(6, abs=0.005))
        states.add(end["records"]["state"])
    assert len(states) == 1
    assert PROBED_STATE not in states
