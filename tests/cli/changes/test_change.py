"""What ``train change`` plans and refuses, and how a notice is shown."""

import json
import re
from collections import Counter

import pytest
from msgspec.structs import replace

from gossamer.cli.exit_codes import ExitCode
from gossamer.node.changes import planning
from gossamer.node.daemon.monitoring.milestones import Milestones
from gossamer.node.planning import text_checks
from gossamer.node.runs.lineage import stated_sources
from gossamer.node.runs.past_runs import past_run
from gossamer.node.status import EMPTY_STATUS, NoticeStatus
from gossamer.training.spec.run_spec import spec_as_toml
from tests.cli.changes.changing import NEW, OLD, THIRD, changed, files_in
from tests.cli.changes.changing import running as running
from tests.cli.commands.planning.new_models import starts as starts
from tests.cli.commands.planning.taught_runs import started, text_of, write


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


def labels_of(spec):
    return [each.label for each, _ in spec.shared_sources]


def has_copy(home, number):
    return any(text_of([number]).strip().encode() in each.read_bytes() for each in files_in(home))


def test_sources_are_added_reweighted_and_withdrawn_one_after_another(gossamer, home, running):
    _, asked = running("--share-data", "--data-license=CC0-1.0")
    for name, numbers in (("a", NEW), ("b", THIRD)):
        write(f"{name}.txt", text_of(numbers))
        *_, spec = changed(
            gossamer, home, asked, f"--data={name}.txt", *["--data-license=MIT"] * (name == "a")
        )
    assert labels_of(spec) == ["first text", "added text 1", "added text 2"]
    assert [terms.license for _, terms in stated_sources(spec)] == ["CC0-1.0", "MIT", ""]

    shown, _, spec = changed(gossamer, home, asked, "--mix=2,1,1")
    assert [share for _, share in spec.shared_sources] == [0.5, 0.25, 0.25]
    assert re.search(r"mix +added text 2: 25% of the tokens; epochs from now on: about", shown)

    steps = spec.train.steps
    shown, run, spec = changed(gossamer, home, asked, "--remove=first text")
    assert (labels_of(spec), spec.train.steps) == (["added text 1", "added text 2"], round(steps / 2))
    assert re.search(r"withdraws .*CC0-1.0.*already read", shown)
    assert not run.read(10) & set(OLD)
    assert not any(has_copy(home, number) for number in OLD[::20])
    for options, error in ((["--remove=x"], '"added text 2"'), (["--mix=1"], "one weight for each source")):
        assert error in gossamer("train", "change", *options, "--yes").err


def test_files_are_withdrawn_and_the_held_out_text_stays_untrained(gossamer, home, running):
    write("text/scan.txt", text_of(NEW))
    run, asked = running("--share-data")
    held, trained = run.held_out(), run.read(20)
    shown, run, spec = changed(gossamer, home, asked, "--remove=text/scan.txt")
    assert re.search(r"withdraws .* of .*already read", shown)
    assert spec.train.steps == pytest.approx(67, abs=3)
    assert not run.held_out() & {*trained, *NEW}
    assert len(run.held_out() & held) > 0.7 * len(
        held - set(NEW)
    )  # A number at the end of a row is not found.
    read = run.read(20)
    assert not read & {*held, *NEW}
    assert len(read & trained) > 0.7 * len(trained - set(NEW))
    assert not any(has_copy(home, number) for number in {*NEW[::20], *held & set(NEW)})
    assert "none of the text" in gossamer("train", "change", "--remove=text/scan.txt", "--yes").err
    assert "nothing would be left" in gossamer("train", "change", "--remove=text", "--yes").err


def test_added_data_is_read_and_reported_like_the_first(gossamer, home, running):
    def rows(numbers):
        return "".join(f"Box {n}?,DRAFT {n},Box {n} is in the attic.\n" for n in numbers)

    write("boxes/boxes.csv", table := "question,answer,corrected\n" + rows(OLD))
    _, asked = running("--share-data", "--columns=prompt=question,completion=corrected", data="boxes")
    write("boxes/boxes.csv", table + rows(NEW))
    write("boxes/book.pdf", "%PDF-1.4")
    declined = gossamer("train", "change", "--data=boxes")
    assert re.search(r"given .*pdf", declined.err, re.IGNORECASE), declined.err
    assert not list((home.runs_folder / ".shared").glob("*/"))
    assert "adds 300 " in gossamer("train", "change", "--data=boxes", "--yes").err
    assert asked
    assert not any(b"DRAFT" in each.read_bytes() for each in files_in(home))


def test_text_that_the_tokenizer_loses_is_refused(gossamer, running, monkeypatch):
    running("--share-data")
    write("new.txt", text_of(NEW))
    monkeypatch.setattr(text_checks, "lost_characters", lambda _, excerpts, __: map(Counter, excerpts))
    assert "the tokenizer loses" in gossamer("train", "change", "--data=new.txt", "--yes").err


def test_the_rate_rises_for_late_text_and_a_far_rate_is_questioned(gossamer, home, running, monkeypatch):
    _, asked = running("--share-data")
    peak = past_run(home, home.last_run()).spec.optimizer.learning_rate
    monkeypatch.setattr(planning, "step_at", lambda *_: 95)
    write("new.txt", text_of(range(2000, 2600)))
    assert re.search(r"rate +.*instead of", gossamer("train", "change", "--data=new.txt", "--yes").err)
    assert asked[-1].optimizer.learning_rate == pytest.approx(peak / 2, rel=0.1)
    for rate, warning in ((1.0, "may ruin the model"), (1e-9, "hardly learn"), (peak, None)):
        shown = gossamer("train", "change", f"--learning-rate={rate}").err
        assert warning in shown if warning else "warning" not in shown
    assert "no change of plan to undo" in gossamer("train", "change", "--undo").err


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
