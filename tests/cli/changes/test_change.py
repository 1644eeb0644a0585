"""What ``train change`` plans and refuses, and how a notice is shown."""

import json
import re

import pytest
from msgspec.structs import replace

from gossamer.cli.common import CommandContext
from gossamer.cli.exit_codes import ExitCode
from gossamer.node.daemon.monitoring.milestones import Milestones
from gossamer.node.runs.past_runs import past_run
from gossamer.node.status import EMPTY_STATUS, NoticeStatus
from gossamer.training.spec.run_spec import spec_as_toml, spec_from_bytes
from tests.cli.commands.planning.new_models import starts as starts
from tests.cli.commands.planning.taught_runs import started, text_of, write
from tests.cli.fake_node import MERGE

OLD, NEW = range(1000, 1600), range(2000, 2300)


@pytest.fixture
def running(gossamer, home, monkeypatch):
    """A function that starts a run, and returns it with the list of the specs that its node is asked to decide."""
    asked = []

    def request(_, method, params, **__):
        spec = past_run(home, run := home.last_run()).spec
        if method == "status":
            facts = {"peer": spec.founder, "phase": "training", "steps_total": 100, "remaining_s": 600.0}
            return replace(EMPTY_STATUS, run_id=run.hex(), last_merge=MERGE, **facts)
        asked.append(spec_from_bytes(params.spec))
        return {"run": "0" * 64, "steps": asked[-1].train.steps}

    def start(*options):
        write("text/old.txt", text_of(OLD))
        done = gossamer(
            "train", "new", "first.toml", "--model=model", "--lora", "--data=text", "--steps=100", *options
        )
        assert done.code == ExitCode.OK, done.err
        monkeypatch.setattr(CommandContext, "request", request)
        return started(home, "first.toml"), asked

    return start


@pytest.mark.parametrize(
    ("name", "text", "path"),
    [
        ("text/new.txt", text_of(NEW), "text"),
        ("text/old.txt", text_of([*NEW, *OLD]), "text"),
        ("book.txt", text_of([*NEW, *OLD[7:]]), "book.txt"),
    ],
    ids=["a file", "an edit", "with a repost"],
)
def test_added_text_gets_as_many_epochs_and_the_held_out_text_stays(
    gossamer, home, running, name, text, path
):
    run, asked = running("--share-data")
    held, first = run.held_out(), past_run(home, home.last_run()).spec
    write(name, text)
    done = gossamer("train", "change", f"--data={path}", "--yes")
    assert done.code == ExitCode.OK, done.err
    [spec] = asked
    assert spec.shared_data.listing == first.shared_data.listing
    assert spec.train.steps == pytest.approx(150, rel=0.1)
    assert spec.train.steps * spec.shared_sources[0][1] == pytest.approx(100)

    write("more.toml", spec_as_toml(spec))
    run = started(home, "more.toml", data=home.run_folder(home.last_run()) / "data")
    assert run.held_out() == held
    read = run.read(20)
    assert len(read & set(NEW)) > 0.7 * len(NEW)
    assert not read & held


def test_a_later_continuation_counts_the_added_text_as_taught(gossamer, home, running):
    _, asked = running("--share-data")
    write("text/new.txt", text_of(NEW))
    assert gossamer("train", "change", "--data=text", "--yes").code == ExitCode.OK
    write("changed.toml", spec_as_toml(asked[0]))
    run = started(home, "changed.toml", epochs=1)
    held = run.held_out() | run.held_out_of_second_source()
    write("text/newer.txt", newer := text_of(range(3000, 3300)))
    facts = json.loads(
        gossamer("train", "continue", "more.toml", "--data=text", "--share-data", "--json").out
    )
    assert facts["added_text"]["new_bytes"] == len(newer)
    assert [each["label"] for each in facts["mix"]] == ["new text", "earlier text"]
    assert not started(home, "more.toml").read(40) & held


def test_it_shows_the_change_and_its_cost_and_asks(gossamer, running):
    _, asked = running("--share-data")
    write(
        "pairs.tsv", "right\twrong\n" + "".join(f"file {n} is in room\tfile {n} room in is\n" for n in "abcd")
    )
    options = ("--learning-rate=1e-5", "--for=20m", "--question=Co je to?", "--pairs=pairs.tsv")
    done = gossamer("train", "change", *options)
    assert (done.code != ExitCode.OK, asked) == (True, [])
    for row in (
        "length +200 more steps.*instead of 100",
        "rate +1e-05",
        r"asks +Co je to\?",
        "pairs +.* 4 pairs",
        "time +about 20",
    ):
        assert re.search(row, done.err), done.err
    assert gossamer("train", "change", *options, "--yes").code == ExitCode.OK
    [spec] = asked
    assert (spec.train.steps, spec.optimizer.learning_rate, spec.questions) == (200, 1e-5, ("Co je to?",))
    for options, error in (((), "nothing would change"), (("--data=text",), "that the run lacks")):
        assert error in gossamer("train", "change", *options, "--yes").err


def test_data_is_not_added_to_a_run_whose_members_bring_their_own(gossamer, running):
    running()
    assert "each member names its own" in gossamer("train", "change", "--data=text", "--yes").err


@pytest.mark.parametrize("text", ["x" * 281, "a\x1b[2Jb"])
def test_a_notice_is_short_and_visible(gossamer, text):
    assert gossamer("notice", text).code == ExitCode.USAGE


def test_a_notice_reaches_the_terminal_once_as_plain_text():
    status = replace(EMPTY_STATUS, notice=NoticeStatus("12D3KooW" + "A" * 44, "a\x1b[2J\nb", 0.0))
    milestones = Milestones()
    assert milestones.since_last(status) == [("notice", "AAAAAAAA: a\N{REPLACEMENT CHARACTER}[2J b")]
    assert milestones.since_last(status) == []
