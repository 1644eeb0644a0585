"""``train continue`` with more text reads the new part first, and never trains what the earlier run has held out."""

import json
import re

import pytest

from gossamer.cli.exit_codes import ExitCode
from gossamer.training.data.documents import DataError
from tests.cli.commands.planning.new_models import starts as starts
from tests.cli.commands.planning.taught_runs import started, text_of, write

OLD, NEW, NEWER = range(1000, 1600), range(2000, 2300), range(3000, 3300)


def first_run(gossamer, home, *options):
    write("text/old.txt", text_of(OLD))
    done = gossamer("train", "new", "first.toml", "--model=model", "--lora", "--data=text", *options)
    assert done.code == ExitCode.OK, done.err
    return started(home, "first.toml", epochs=1.1)


def continued(gossamer, file, *options):
    done = gossamer("train", "continue", file, *options, "--json")
    assert done.code == ExitCode.OK, done.err
    return json.loads(done.out)


ADDITIONS = {
    "a file": ("text/new.txt", text_of(NEW)),
    "at the end": ("text/old.txt", text_of([*OLD, *NEW])),
    "at the start": ("text/old.txt", text_of([*NEW, *OLD])),
    "with a repost": ("text/new.txt", text_of([*NEW, *OLD[7:]])),
}


@pytest.mark.parametrize(("name", "text"), ADDITIONS.values(), ids=ADDITIONS)
def test_shared_text_keeps_its_held_out_part_and_reads_the_new_one(gossamer, home, name, text):
    held = first_run(gossamer, home, "--share-data").held_out()
    write(name, text)
    facts = continued(gossamer, "more.toml", "--data=text", "--share-data")
    assert [(each["label"], each["share"]) for each in facts["mix"]] == [
        ("new text", 0.9),
        ("earlier text", 0.1),
    ]
    assert facts["mix"][0]["epochs"] == pytest.approx(2, rel=0.05)

    run = started(home, "more.toml")
    first = run.read(1)
    assert len(first & set(NEW)) > 0.7 * len(NEW) > 4 * len(first & set(OLD)) > 0
    assert len(held & run.held_out_of_second_source()) > 0.8 * len(held) > 20
    assert set() < run.held_out() <= set(NEW)
    assert not (first | run.read(40)) & (held | run.held_out())


def test_the_evidence_outlasts_two_additions(gossamer, home):
    held = first_run(gossamer, home, "--share-data").held_out()
    write("text/new.txt", text_of(NEW))
    continued(gossamer, "more.toml", "--data=text", "--share-data")
    held |= started(home, "more.toml", epochs=1).held_out()
    continued(gossamer, "longer.toml")
    assert not started(home, "longer.toml", epochs=1).read(40) & held

    write("text/newer.txt", text_of(NEWER))
    facts = continued(gossamer, "last.toml", "--data=text", "--share-data")
    assert facts["added_text"]["new_bytes"] == len(text_of(NEWER))
    assert not started(home, "last.toml").read(60) & held


def test_the_plan_says_how_much_of_the_new_text_the_rows_cover(gossamer, home):
    first_run(gossamer, home, "--share-data")
    write("text/new.txt", text_of(NEW, letters="qwxz"))
    out = gossamer("train", "continue", "more.toml", "--data=text", "--share-data").out
    assert 10 < int(re.search(r"make up (\d+)% of the new text", out)[1]) < 30
    assert "held-out text untrained" in out
    assert "chosen anew" not in out


def test_removed_text_is_no_longer_shared_and_later_edits_are_noticed(gossamer, home):
    held = first_run(gossamer, home, "--share-data").held_out()
    write("text/old.txt", text_of(OLD[:300]))
    assert "mix" not in continued(gossamer, "less.toml", "--data=text", "--share-data")
    continued(gossamer, "stale.toml", "--data=text", "--share-data", "--steps=9")
    assert set() < started(home, "less.toml").read(2) <= set(OLD[:300]) - held

    write("text/old.txt", text_of(OLD[:200]))
    with pytest.raises(DataError, match="differs"):
        started(home, "stale.toml")


def test_other_text_is_shared_as_it_is(gossamer, home):
    first_run(gossamer, home, "--share-data")
    write("other/new.txt", text_of(NEW))
    assert {"mix", "added_text"}.isdisjoint(continued(gossamer, "more.toml", "--data=other", "--share-data"))


def test_general_text_stays_in_the_mixture(gossamer, home):
    write("general.txt", text_of(NEWER))
    first_run(gossamer, home, "--share-data", "--data=general.txt", "--mix=80,20")
    write("text/new.txt", text_of(NEW))
    facts = continued(gossamer, "more.toml", "--data=text", "--share-data")
    assert [each["share"] for each in facts["mix"]] == [0.72, 0.08, 0.2]
    assert started(home, "more.toml").read(1) & set(NEWER)


@pytest.mark.parametrize("folder", ["text", "bigger"])
def test_a_members_own_new_text_comes_first_after_a_whole_epoch(gossamer, home, folder):
    held = first_run(gossamer, home).held_out()
    write(f"{folder}/old.txt", text_of(OLD))
    write(f"{folder}/new.txt", text_of(NEW))
    assert continued(gossamer, "more.toml", f"--data={folder}")["row_share"] > 0.9
    run = started(home, "more.toml", folder)
    assert set() < run.read(0.3) <= set(NEW)
    assert run.held_out() == held
    assert not run.read(2) & held


def test_changed_conversations_keep_their_split(gossamer, home):
    def write_chats(numbers):
        chats = (json.dumps({"prompt": "which?", "completion": f"[{each}]"}) + "\n" for each in numbers)
        write("text/chats.jsonl", "".join(chats))

    write_chats(OLD)
    done = gossamer("train", "new", "first.toml", "--model=model", "--lora", "--data=text", "--share-data")
    assert done.code == ExitCode.OK, done.err
    held = started(home, "first.toml", epochs=1).held_out()
    write_chats([*OLD[::2], *NEW])
    continued(gossamer, "more.toml", "--data=text", "--share-data")
    run = started(home, "more.toml")
    assert set() < run.held_out() & set(OLD) <= held
    assert not run.read(2) & held
