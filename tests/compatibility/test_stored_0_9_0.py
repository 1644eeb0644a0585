"""The runs of version 0.9.0 (f80c082c, recipe 6) resume in place. They are one private swarm with five plans.

* ``plans-a`` is its founder. It has added text, lowered the rate, undone that, and withdrawn ``letters.jsonl``.
* ``plans-b`` has followed all changes.
* ``plans-c`` was stopped before the withdrawal, and has that text and steps that no merge includes.
"""

import re
import shutil
from pathlib import Path

import pytest
from safetensors.torch import load_file

from gossamer.cli.main import main
from tests.compatibility.stored_homes import ANY_PORT, digest_of, node, off_hours, status_when
from tests.compatibility.stored_homes import unpack as unpack
from tests.compatibility.stored_trainers import assert_trains_on
from tests.compatibility.stored_trainers import resume as resume

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("hurried")]

RELEASE, FIRST, FOURTH, LAST = "f80c082c", "13d1c0fe99b9f6c3", "d71f83b08c766d09", "cbd06a2621bf691c"


def exported(ask, *options):
    shutil.rmtree("tuned", ignore_errors=True)
    ask("export", "--out=tuned", *options)
    return digest_of(load_file("tuned/adapter_model.safetensors"))


@pytest.mark.parametrize(("name", "step"), [("plans-a", 11), ("plans-b", 16)])
def test_a_member_trains_on_under_the_last_plan(unpack, ask, resume, capfd, name, step):
    unpack(RELEASE, name)
    assert exported(ask, "--which=merged") == "45176bd1e00f8eeb"
    card = Path("tuned/README.md").read_text()
    assert all(
        each in card for each in ("first prose", "CC-BY-4.0", "Ada", "Bo", "Cy", "was withdrawn later")
    )
    assert main(["export", "--home=home", "--out=first", f"--run={FIRST}"])
    assert "no longer in this home" in capfd.readouterr().err
    assert_trains_on(resume(LAST, step))


def test_an_absent_member_keeps_its_unmerged_steps(unpack, ask):
    unpack(RELEASE, "plans-c")
    found = [exported(ask, f"--which={which}", f"--run={FOURTH}") for which in ("merged", "live")]
    assert found == ["05e79a3067d179fa", "386016428b2514b2"]


def test_the_founder_keeps_its_history_and_its_vote_and_leaves_the_withdrawn_file_out(unpack, ask, capfd):
    unpack(RELEASE, "plans-a")
    count = ask("ballot", "count", "chat.txt")
    rates = [round(100 * count[aspect]["win_rate"]["rate"], 1) for aspect in ("language", "content")]
    assert (count["voters"], count["votes"], rates) == (4, 32, [57.8, 50.0])
    shutil.copy("letters.jsonl", "prose")
    Path("prose/new.jsonl").write_text(
        "".join(f'{{"text": "Box {n} is in the attic."}}\n' for n in range(300))
    )
    with node(*ANY_PORT, *off_hours()) as process:
        status = status_when(ask, process, lambda now: now["phase"] == "paused" and now["contributions"])
        assert main(["train", "change", "--home=home", "--data=prose"])
    assert re.search(r"(?s)adds 300 .*left out +the files letters.jsonl", capfd.readouterr().err)
    assert [each["step"] for each in status["changes"]] == [42, 88, 130, 182]
    assert sorted(each["tokens"] for each in status["contributions"]["members"]) == [10070, 12654, 15050]
