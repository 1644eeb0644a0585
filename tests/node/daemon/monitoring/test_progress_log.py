"""Activity reports, run summaries and the warning about a stale merge."""

import json
import os
import pty
import sys

import pytest
import structlog
from msgspec import structs

from gossamer.node.daemon.monitoring.activity import CLEAR_LINE, Activity, StatusLine
from gossamer.node.daemon.monitoring.logs import set_up_logging
from gossamer.node.daemon.monitoring.progress_log import RunSummary, progress_text
from gossamer.node.home.config import NodeConfig
from gossamer.node.model.unmerged import far_behind
from gossamer.node.result.examples import Example
from gossamer.node.status import Contributions, MemberContribution
from gossamer.training.spec.run_spec import parse_run_spec
from gossamer.training.spec.schedules import Schedule
from tests.cli.fake_node import MERGE, status_of
from tests.node.daemon.dashboard.canned import CURVE
from tests.node.result.canned import result_of

SPEC = parse_run_spec(
    'name = "demo"\ntrain.steps = 1000\nschedule.preset = "every"\nexchange.every_steps = 10'
)


@pytest.fixture
def summary_in(capsys):
    before = structlog.get_config()

    def make(log_format, spec=SPEC, **settings):
        config = NodeConfig(log_format=log_format, **settings)
        set_up_logging(config)
        return RunSummary(spec, config, lambda text: f"{text} --home h")

    yield make
    structlog.configure(**before)


def test_wait_is_reported_every_few_seconds_then_less_often():
    now, reports = [0.0], []
    activity = Activity(lambda: now[0])
    activity.set("loading the model")
    while now[0] < 200:
        now[0] += 0.5
        activity.report_if_due(lambda text, seconds: reports.append(seconds))
    assert reports == [*range(4, 120, 4), 146, 176]


def test_nothing_is_reported_during_other_output_or_while_idle():
    now, reports = [0.0], []
    activity = Activity(lambda: now[0])
    activity.set("fetching")
    for now[0] in range(0, 30, 3):
        activity.report_if_due(lambda *report: reports.append(report))
        activity.note_output()
    activity.set("finished", idle=True)
    now[0] = 1000
    activity.report_if_due(lambda *report: reports.append(report))
    assert reports == []


def test_status_line_fits_the_terminal_and_yields_to_other_output():
    reader, writer = pty.openpty()
    with open(writer, "w") as terminal, open(reader, "rb", buffering=0) as screen:
        line = StatusLine(terminal)
        line.draw("\x1b" + "x" * 200)
        line.write("a prompt: ")
        line.draw("not over the prompt")
        line.write("end\n")
        terminal.flush()
        seen = b""
        while not seen.endswith(b"\n"):
            seen += os.read(screen.fileno(), 1000)
    assert seen.decode() == f"{CLEAR_LINE}{'x' * 79}{CLEAR_LINE}a prompt: end\r\n"


def test_steps_beyond_the_plan_are_counted_separately():
    assert "step 100 of 100 (+4 while waiting" in progress_text(status_of(0, step=104))


def test_console_summary(summary_in, capsys):
    status = status_of(
        0, step=104, phase="finished", last_merge=MERGE, curve=CURVE, result=result_of(3.5, 2.25)
    )
    summary_in("console").finished(status, linger=True)
    rows = dict(line.split(maxsplit=1) for line in capsys.readouterr().err.splitlines())
    assert "100 steps here, 1 merge" in rows["finished"]
    assert rows["loss"].startswith("3.5000 before, 2.2500 after")
    assert all(rows[label].startswith(text) for label, text in status.result.rows())
    assert "curve" not in rows
    assert rows["export"] == "gossamer export --out demo.safetensors --home h"


def test_summary_says_whose_data_was_read_and_who_was_missing(summary_in, capsys):
    bo = MemberContribution(peer="B" * 8, name="Bo", tokens=1, merges=1, share=0.1, epochs=0.51)
    counted = Contributions(merges=1, merges_counted=1, member_count=2, members=[bo], finished_without=["Bo"])
    summary_in("console").finished(status_of(0, phase="finished", contributions=counted), linger=False)
    text = capsys.readouterr().err
    assert "51% of the data of Bo" in text
    assert "finished the run without Bo" in text


def test_json_summary_is_one_line(summary_in, capsys):
    summary_in("auto").finished(status_of(0, last_merge=MERGE, result=result_of(None, 2.25)), linger=False)
    captured = capsys.readouterr()
    line = json.loads(captured.err)
    assert (line["event"], line["loss_before"], line["loss_after"]) == ("run finished", None, 2.25)
    assert captured.out == ""


def test_a_terminal_shows_the_summary_although_the_log_goes_to_a_file(
    summary_in, capsys, tmp_path, monkeypatch
):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    summary_in("auto", log_file=tmp_path / "log").finished(status_of(0), linger=True)
    assert capsys.readouterr().err.startswith("finished")
    assert json.loads((tmp_path / "log").read_text())["event"] == "run finished"


@pytest.mark.parametrize(("checkpoint", "kept"), [(50, "nothing is lost"), (44, "6 steps will be repeated")])
def test_early_stop_shows_how_to_resume(summary_in, capsys, tmp_path, checkpoint, kept):
    status = status_of(0, checkpoint_step=checkpoint, last_merge=None)
    summary_in("console", data_path=tmp_path).stopped(status)
    text = capsys.readouterr().err
    assert "step 50 of 100" in text
    assert kept in text
    assert "gossamer run --home h\n" in text
    assert "--which live" in text


@pytest.mark.parametrize(
    ("step", "merged_at", "point", "missing"),
    [(900, 420, 42, 480), (900, 870, 87, 30), (900, 890, 89, None), (17, 10, 1, 7), (1300, 1000, 100, None)],
)
def test_a_merge_is_far_behind_unless_it_is_recent_or_final(step, merged_at, point, missing):
    behind = far_behind(
        SPEC,
        Schedule.of(SPEC).merge_points,
        step=step,
        tokens=64 * step,
        tokens_merged=64 * merged_at,
        point=point,
    )
    assert behind == (missing and {"steps": missing, "of": step})


@pytest.mark.parametrize(("source", "can_chat"), [("jsonl", True), ("text", False)])
def test_finished_fine_tune_on_examples_suggests_chat(summary_in, capsys, source, can_chat):
    spec = parse_run_spec(
        f'name = "t"\ninit = "shared"\nmodel.kind = "huggingface"\ndata.source = "{source}"'
    )
    summary_in("console", spec).finished(status_of(0), linger=True)
    assert ("gossamer chat --home h" in capsys.readouterr().err) == can_chat


def test_a_stop_names_the_work_that_no_other_member_has(summary_in, capsys):
    summary_in("console").stopped(status_of(0, checkpoint_step=50), "latest merges")
    text = capsys.readouterr().err
    assert "only this machine has its latest merges" in text
    assert "nothing is lost" not in text


@pytest.mark.parametrize("is_terminal", [False, True])
def test_examples_reach_a_terminal_as_text_and_never_a_log(
    summary_in, capsys, tmp_path, monkeypatch, is_terminal
):
    monkeypatch.setattr("gossamer.common.system.terminal.is_terminal", lambda _: is_terminal)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)
    examples = [
        Example(question="secret?", expected="yes", before="", after="\x1b[2J\nexport rm" + "x" * 999)
    ]
    summary_in("console").finished(status_of(0), examples, linger=True)
    shown = capsys.readouterr().err
    assert ("secret?" in shown) == is_terminal
    assert not any(text in shown for text in ("\x1b[2J", "\nexport rm", "x" * 600))
    summary_in("auto", log_file=tmp_path / "log").finished(status_of(0), examples, linger=True)
    assert "secret" not in (tmp_path / "log").read_text()


def test_a_node_says_that_it_measures_the_result_so_far():
    status = structs.replace(status_of(0), phase="training", measuring_so_far=True)
    assert progress_text(status).startswith("measuring the result so far, ")
