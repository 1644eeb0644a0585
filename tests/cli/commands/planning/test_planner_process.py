"""``run --model`` imports the model's libraries once: its planner's process goes on as the trainer."""

import contextlib
import io
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from gossamer.cli.commands import launch
from gossamer.cli.exit_codes import ExitCode
from gossamer.node.home.config import NodeConfig
from gossamer.node.planning import process
from gossamer.node.starting.planner import MODULE
from tests.process.observations import is_alive, trainers_of
from tests.training.tiny_models import save_model


@pytest.mark.system
@pytest.mark.usefixtures("preloaded")
def test_the_process_that_plans_also_pins_the_model_and_ends_with_the_node(gossamer, tmp_path, monkeypatch):
    save_model(tmp_path / "model", "llama")
    Path("notes.txt").write_text("".join(f"file {number} line {number}\n" for number in range(3000)))
    commands, popen, served = [], subprocess.Popen, []
    monkeypatch.setattr(
        subprocess, "Popen", lambda command, **options: commands.append(command) or popen(command, **options)
    )
    monkeypatch.setattr(
        launch, "serve", lambda start, _: served.append((start.spec, set(trainers_of(os.getpid()))))
    )
    started = gossamer("run", "--model", "model", "--data", "notes.txt", "--steps", "3", "--device", "cpu")
    assert started.code == ExitCode.OK, started.err
    [(spec, [trainer])] = served
    assert spec.model.files
    assert [MODULE in each for each in commands if "gossamer.node.trainer.main" in each] == [True]
    assert not is_alive(trainer)


def test_the_planner_starts_before_this_process_imports_torch():
    code = "import sys, gossamer.node.starting.planner; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code]).returncode == 0


@pytest.mark.parametrize(
    ("device", "may_stay", "stays"), [("cpu", True, True), ("cpu", False, False), ("cuda", True, False)]
)
def test_a_planner_that_has_used_a_gpu_ends(device, may_stay, stays, tmp_path, monkeypatch):
    monkeypatch.setattr(process, "_decode", lambda *_: (os.getppid(), None, NodeConfig()))
    monkeypatch.setattr(process, "resolve_device", lambda _: torch.device(device))
    for name in ("plan_run", "die_with_parent", "forward_logs", "release_unused_models", "freeze_heap"):
        monkeypatch.setattr(process, name, lambda *_: None)
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO()))
    with (tmp_path / "answer").open("w") as file, contextlib.redirect_stdout(file):
        assert process.serve(may_stay=may_stay) == stays
        print("a library's output")
    assert (tmp_path / "answer").read_text().endswith(f'"stays":{str(stays).lower()}}}\n')
