"""Plans and starts runs from scratch on a tiny model, without a node."""

import contextlib
import json
from pathlib import Path

import pytest

from gossamer.cli.exit_codes import ExitCode
from gossamer.node.planning.new_run import plan_run
from gossamer.node.starting import preparing
from gossamer.node.starting.planner import Planner
from gossamer.training.spec.run_spec import load_run_spec
from tests.cli.commands.starts import fix_speed, record_starts
from tests.training.tiny_models import save_model

INPUTS = ("--model", "model", "--data", "notes.txt", "--device", "cpu")
TOKENS_PER_S = 1000
CONFIG = Path("model/config.json")


def write_notes(lines):
    Path("notes.txt").write_text("".join(f"file {number} line {number}\n" for number in range(lines)))


@pytest.fixture(autouse=True)
def starts(home, monkeypatch):
    """Everything up to the start of the node is real, but runs in this process at a fixed speed."""
    save_model(Path("model"), "llama")
    write_notes(3000)
    fix_speed(monkeypatch, TOKENS_PER_S)
    monkeypatch.setattr(Planner, "plan", staticmethod(plan_run))
    monkeypatch.setattr(preparing, "inspecting_trainer", lambda *_: contextlib.nullcontext())
    return record_starts(monkeypatch)


def planned(gossamer, *options):
    Path("run.toml").unlink(missing_ok=True)
    done = gossamer("train", "new", "run.toml", *INPUTS, *options, "--json")
    assert done.code == ExitCode.OK, done.err
    return load_run_spec(Path("run.toml")), json.loads(done.out)
