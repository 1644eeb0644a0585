"""A new run starts without needless work. In particular, the planner's process goes on as the trainer."""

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
from gossamer.node.planning import epoch, length, process
from gossamer.node.planning.step_time import StepTime
from gossamer.node.starting.planner import MODULE
from gossamer.training.data.documents import document_bytes
from gossamer.training.tokens.tokenization import ModelEncoder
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
    for name in ("plan_run", "die_with_parent", "forward_logs", "release_unused_models"):
        monkeypatch.setattr(process, name, lambda *_: None)
    monkeypatch.setattr("gc.freeze", lambda: None)
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO()))
    with (tmp_path / "answer").open("w") as file, contextlib.redirect_stdout(file):
        assert process.serve(may_stay=may_stay) == stays
        print("a library's output")
    assert (tmp_path / "answer").read_text().endswith(f'"stays":{str(stays).lower()}}}\n')


def test_a_plan_tokenizes_only_a_sample_of_a_long_text(tmp_path, monkeypatch, gossamer):
    save_model(tmp_path / "model", "llama")
    Path("notes.txt").write_text(
        text := "".join(f"file {number} line {number}\n" for number in range(30_000))
    )
    try_encode, sizes = ModelEncoder.try_encode, []

    def counting(encoder, documents):
        sizes.extend(len(document_bytes(each)) for each in documents)
        return try_encode(encoder, documents)

    monkeypatch.setattr(ModelEncoder, "try_encode", counting)
    monkeypatch.setattr(epoch, "SAMPLE_DOCUMENTS_MAX", 4)
    monkeypatch.setattr(length, "step_time", lambda *_: StepTime(1.0, "cpu", is_timed=True))
    planned = gossamer("train", "new", "run.toml", "--model", "model", "--lora", "--data", "notes.txt")
    assert planned.code == ExitCode.OK, planned.err
    assert 0 < sum(sizes) < len(text) / 4
