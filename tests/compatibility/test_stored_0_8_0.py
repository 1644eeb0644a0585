"""The runs of version 0.8.0 (a47533e2, recipe 6) resume in place. They are one private swarm that teaches adapters.

* ``change-a`` is its founder, and holds the base model in 8 bits. It has posted a notice, and has added text.
* ``change-b`` has followed that change.
* ``change-c`` was stopped before the change, and has steps that no merge includes.
"""

import re
from pathlib import Path

import pytest
import trio
from safetensors.torch import load_file

from gossamer.node.home.folder import Home
from gossamer.node.runs.past_runs import past_runs
from gossamer.node.runs.stored_run import StoredRun
from tests.compatibility.stored_homes import ANY_PORT, digest_of, node, off_hours, status_when
from tests.compatibility.stored_homes import unpack as unpack
from tests.compatibility.stored_trainers import assert_trains_on
from tests.compatibility.stored_trainers import resume as resume

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("hurried")]

RELEASE, FIRST, SECOND = "a47533e2", "dad692fb294e4f84", "16e92de198ff6951"


def exported(ask, which, *options):
    ask("export", "--which", which, "--out", which, *options)
    return digest_of(load_file(f"{which}/adapter_model.safetensors"))


@pytest.mark.parametrize(("name", "step", "precision"), [("change-a", 11, "int8"), ("change-b", 21, "fp32")])
def test_a_member_trains_on_under_the_changed_plan(unpack, ask, resume, name, step, precision):
    unpack(RELEASE, name)
    assert exported(ask, "merged") == "a0fb9884b9a06fb3"
    card = Path("merged/README.md").read_text()
    assert "first prose" in card
    assert "more prose" in card

    trainer = resume(SECOND, step)
    assert trainer.task.base_precision == precision
    assert trainer.replay.pool.tokens > 0
    assert_trains_on(trainer)


def test_an_absent_member_keeps_its_unmerged_steps(unpack, ask, resume):
    unpack(RELEASE, "change-c")
    assert (exported(ask, "merged"), exported(ask, "live")) == ("57639c0450f93375", "098be822d36d1320")
    assert_trains_on(resume(FIRST, 63))


def test_the_notice_is_still_shown_and_the_first_plan_keeps_its_weights(unpack, ask):
    unpack(RELEASE, "change-b")
    with node(*ANY_PORT, *off_hours()) as process:
        status = status_when(ask, process, lambda now: now["phase"] == "paused" and now["uptime_s"] > 3)
    assert exported(ask, "merged", f"--run={FIRST}") == "5216484569ec459b"
    assert (status["run_id"][:16], status["notice"]["text"]) == (SECOND, "We have added more prose.")
    [change] = status["changes"]
    assert re.fullmatch(r"adds .*more prose.*", change["what"])
    assert status["steps_total"] == change["step"] + 400
    assert sum(member["share"] > 0 for member in status["contributions"]["members"]) == 3
    assert status["earlier_steps"] > 0


def test_a_home_shows_its_plans_as_one_run(unpack, ask):
    unpack(RELEASE, "change-a")
    [run] = ask("runs")["runs"]
    assert (run["run_id"][:16], run["steps_total"] > 400, run["step"] > 11) == (SECOND, True, True)
    exported(ask, "merged")
    card = Path("merged/README.md").read_text()
    assert re.findall(r"Source of that data \| (.*) \|", card) == ["first prose", "more prose"]
    assert "## Changes of plan" in card
    assert "Earlier runs" not in card

    home = Home.at(Path("home"))
    plans = sorted(past_runs(home), key=lambda each: bool(each.spec.follows))
    first, second = (trio.run(StoredRun.open, home, past) for past in plans)
    whole = second.history.plans.whole_held_out(second.curve.summary()).points
    assert whole[: len(first.curve.points)] == first.curve.points
    assert len(whole) > len(first.curve.points)
    assert [point.step for point in whole] == sorted(point.step for point in whole)
