"""Every command that plans a run respects the settings, wherever they are set."""

import json
from pathlib import Path

import pytest
import torch
import trio

from gossamer.cli.exit_codes import ExitCode
from gossamer.node.base import execution_plan
from gossamer.node.home.disk import LocalDisk
from gossamer.node.home.folder import SPEC_FILE
from gossamer.node.planning import continued_run, length
from gossamer.node.planning.new_run import plan_run
from gossamer.node.planning.step_time import LocalModel
from gossamer.node.starting.planner import Planner
from gossamer.node.state.checkpoints import Checkpoints
from gossamer.training.data.loading.user_data import UserData
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.run_spec import RECIPE, canonical_bytes, parse_run_spec, run_id
from tests.training.tiny_models import save_model

COMMANDS = ["train new new.toml --lora", "train continue more.toml", "run", "data show"]
EARLIER = f"""
name = "earlier"
recipe = {RECIPE}
model = {{ kind = "huggingface", context = 32, lora = {{ rank = 4 }} }}
data = {{ source = "jsonl" }}
"""
WITH_FLAGS = {
    "data_path": "rows.jsonl",
    "columns": "prompt=Frage,completion=Antwort",
    "device": "cpu:0",
    "threads": 3,
}
PREFERENCES = {
    "base_precision": "bf16",
    "base_streaming": "off",
    "checkpoint_activations": "on",
    "fast_paths": False,
}
WITHOUT_FLAGS = PREFERENCES | {
    "plain_completions": True,
    "memory_bytes_max": 700 << 20,
    "ram_bytes_max": 800 << 20,
}


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    folder = tmp_path_factory.mktemp("model")
    save_model(folder, "llama")
    return folder


@pytest.fixture
def plan(gossamer, home, model, monkeypatch):
    """Run a command until it has its plan."""

    def stop(*_, **__):
        raise SystemExit(0)

    rows = ({"Frage": f"{number} + 1?", "Antwort": str(number + 1)} for number in range(100))
    Path("rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
    spec = parse_run_spec(EARLIER)
    gossamer("init")
    home.remember_run(run_id(spec))
    disk = LocalDisk(home.run_folder(run_id(spec)))
    trio.run(disk.write_atomic, SPEC_FILE, canonical_bytes(spec))
    trio.run(Checkpoints(disk).save, 5, b"state")
    monkeypatch.setattr(
        continued_run, "find_local_model", lambda *_: LocalModel(Pretrained.read(model), model)
    )
    monkeypatch.setattr(Planner, "plan", staticmethod(plan_run))
    monkeypatch.setattr(length.Length, "with_usual_epochs_max", stop)

    def run(command, *options):
        named = [] if "continue" in command else ["--model", str(model)]
        return gossamer(*command.split(), *named, *options)

    return run


def spy(monkeypatch, owner, name):
    """Return a list that receives the arguments of each call."""
    calls, real = [], getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *args: calls.append(args) or real(*args))
    return calls


@pytest.mark.parametrize("origin", ["flag", "environment", "file"])
@pytest.mark.parametrize("command", COMMANDS)
def test_settings_reach_the_reader_and_the_memory_planner(plan, home, monkeypatch, command, origin):
    takes_steps = command != "data show"
    options, lines = [], []
    for key, value in (WITH_FLAGS | WITHOUT_FLAGS).items():
        if origin == "flag" and key in WITH_FLAGS and (takes_steps or key != "threads"):
            options.append(f"--{key.removesuffix('_path')}={value}")
        elif origin == "environment":
            monkeypatch.setenv(f"GOSSAMER_{key.upper()}", str(value))
        else:
            lines.append(f"{key} = {json.dumps(value)}")
    home.config_file.write_text("\n".join(lines))
    threads = []
    monkeypatch.setattr(torch, "set_num_threads", threads.append)
    readers, plans = spy(monkeypatch, UserData, "__init__"), spy(monkeypatch, execution_plan, "plan_memory")
    devices = spy(monkeypatch, execution_plan, "detect_capabilities")

    result = plan(command, *options)

    assert result.code == ExitCode.OK, result.err
    read = {
        (str(data.columns), data.plain_completions)
        for _, _, data, _ in readers
        if data.path.name == "rows.jsonl"
    }
    assert read == {(WITH_FLAGS["columns"], True)}
    assert {str(device) for (device,) in devices} == {"cpu:0"}
    assert {(machine.memory, machine.host_memory) for machine, _, _ in plans} == {(700 << 20, 800 << 20)}
    for _, _, preferences in plans:
        assert {key: getattr(preferences, key) for key in PREFERENCES} == PREFERENCES
    assert set(threads) == ({3} if takes_steps else set())


@pytest.mark.parametrize("command", COMMANDS)
def test_no_run_is_planned_for_a_missing_device(plan, command):
    refused = plan(command, "--data=rows.jsonl", f"--columns={WITH_FLAGS['columns']}", "--device=cuda:99")
    assert (refused.code, "cuda:99" in refused.err) == (ExitCode.CONFIG, True)


def test_broken_settings_are_reported_but_do_not_prevent_a_spec(gossamer, monkeypatch):
    monkeypatch.setenv("GOSSAMER_DEVISE", "cpu")
    written = gossamer("train", "new", "run.toml", "--device", "cpu")
    assert "did you mean device?" in written.err
    assert written.out.endswith("run --run run.toml --device cpu\n")
