"""``--epsilon`` plans a run that reveals only the rounded number of records, and refuses what would reveal more."""

import contextlib
import json
from pathlib import Path

import pytest
from msgspec.structs import replace

from gossamer.cli.exit_codes import ExitCode
from gossamer.node.daemon.node_daemon import _check_started_by
from gossamer.node.home.config import NodeConfig
from gossamer.node.planning.new_run import plan_run
from gossamer.node.starting import preparing
from gossamer.node.starting.planner import Planner
from gossamer.training.spec.defaults import default_run
from gossamer.training.spec.run_spec import SpecError, load_run_spec
from tests.cli.commands.starts import fix_speed, record_starts
from tests.training.private_runs import RECORDS, PrivateRun, write_records

JOB = ("--model", "model", "--data", "records.jsonl")


@pytest.fixture
def run(home, tmp_path, monkeypatch):
    fix_speed(monkeypatch, 1000)
    write_records(tmp_path / "records.jsonl", RECORDS)
    return PrivateRun.of(tmp_path / "model")


@pytest.fixture
def starts(run, monkeypatch):
    monkeypatch.setattr(Planner, "plan", staticmethod(plan_run))
    monkeypatch.setattr(preparing, "inspecting_trainer", lambda *_: contextlib.nullcontext())
    monkeypatch.setattr(preparing, "resolve_base_model", lambda spec, *_, **__: replace(spec, seed=1))
    return record_starts(monkeypatch)


def test_the_plan_says_what_is_protected_and_when_privacy_does_not_pay(gossamer, starts):
    started = gossamer("run", *JOB, "--epsilon", "8")
    assert started.code == ExitCode.OK, started.err
    text = " ".join(started.err.split())
    for fact in ("epsilon 8", "delta 1e-05", "many records is protected less", "too few", "needs no noise"):
        assert fact in text
    spec = starts[0].spec
    assert (spec.privacy.epsilon, spec.lora.rank, spec.train.batch, spec.train.steps) == (8, 8, 28, 10)


def test_the_limit_is_remembered_and_can_be_lowered(gossamer, starts):
    gossamer("run", *JOB, "--epsilon", "8")
    gossamer("run")
    gossamer("run", "--epsilon", "3")
    assert [(each.spec.privacy.epsilon, each.config.epsilon) for each in starts] == [(8, 8), (8, 8), (8, 3)]


def test_repeating_the_command_without_the_option_resumes_the_private_run(gossamer, starts):
    gossamer("run", *JOB, "--epsilon", "8")
    gossamer("run", *JOB)
    assert starts[1].spec == starts[0].spec


def test_the_setting_makes_new_runs_private(gossamer, starts, monkeypatch):
    monkeypatch.setenv("GOSSAMER_EPSILON", "4")
    gossamer("run", *JOB)
    assert starts[0].spec.privacy.epsilon == 4


def test_the_spec_does_not_depend_on_a_record(gossamer, run):
    for name, first in (("short", RECORDS[0]), ("long", {"text": "a secret " * 5000})):
        write_records(Path("records.jsonl"), [first, *RECORDS[1:]])
        planned = gossamer("train", "new", f"{name}.toml", "--name", "same", *JOB, "--epsilon", "8", "--json")
        assert json.loads(planned.out)["privacy"]["records"] == 90
    assert Path("short.toml").read_text() == Path("long.toml").read_text()
    assert load_run_spec(Path("long.toml")).privacy.epsilon == 8


@pytest.mark.parametrize(
    "options",
    [
        "--share-data",
        "--full",
        "--from-scratch",
        "--one-byte",
        "--public",
        "--patience 5",
        "--for 1h",
        "--epsilon 0",
    ],
)
def test_what_cannot_keep_the_guarantee_is_a_usage_error(gossamer, starts, options):
    refused = gossamer("run", *JOB, "--epsilon", "8", *options.split())
    assert (refused.code, starts) == (ExitCode.USAGE, [])
    assert options.split()[0] in refused.err


def test_plain_text_is_refused(gossamer, run):
    Path("diary.txt").write_text("Dear diary, today it rained.\n" * 100)
    refused = gossamer(
        "train", "new", "run.toml", "--model", "model", "--data", "diary.txt", "--epsilon", "8"
    )
    assert refused.code != ExitCode.OK
    assert "needs records" in refused.err


def test_a_member_with_a_limit_refuses_a_run_without_privacy(run):
    with pytest.raises(SpecError, match="no differential privacy"):
        _check_started_by("join", NodeConfig(epsilon=3.0), default_run("open"))
    _check_started_by("join", NodeConfig(epsilon=3.0), run.spec)


def test_a_new_run_on_spent_records_needs_a_higher_total(gossamer, home, run):
    run.trainer(home.data_folder).run_slice(10)
    refused = gossamer("train", "new", "same.toml", *JOB, "--epsilon", "8")
    assert refused.code != ExitCode.OK
    assert "earlier runs have spent" in " ".join(refused.err.split())
    planned = gossamer("train", "new", "more.toml", *JOB, "--epsilon", "12", "--json")
    assert 7.9 < json.loads(planned.out)["privacy"]["spent_before"] <= 8
