"""``--from-scratch`` and ``--full``: the specs that they plan, their refusals, and the initial weights."""

import json
from pathlib import Path

import pytest
import torch
import transformers
import trio
from safetensors.torch import load_file

from gossamer.cli.exit_codes import ExitCode
from gossamer.node.home.disk import LocalDisk
from gossamer.node.planning import new_run
from gossamer.node.state.checkpoints import Checkpoints
from gossamer.training.spec.defaults import is_for_strangers
from gossamer.training.spec.pretraining import is_pretraining
from gossamer.training.spec.run_spec import run_id
from gossamer.training.spec.sections import AdamWSpec, MuonSpec
from tests.cli.commands.planning.new_models import CONFIG, INPUTS, planned, write_notes
from tests.cli.commands.planning.new_models import starts as starts
from tests.node.downloads.hub_mock import NAME, open_hub
from tests.training.tiny_models import edit_json


def test_the_default_is_twenty_tokens_per_parameter_and_more_in_a_swarm_but_at_most_four_epochs(gossamer):
    assert planned(gossamer, "--from-scratch", "--share-data")[0].shared_data.epochs == 4
    write_notes(15_000)
    spec, shared = planned(gossamer, "--from-scratch", "--share-data", "--public", "--members", "4")
    assert (type(spec.optimizer), spec.adapts_momentum, is_for_strangers(spec)) == (MuonSpec, True, True)
    extra = spec.epochs_for(4) / spec.shared_data.epochs
    assert extra > 1
    assert extra * spec.shared_data.epochs == pytest.approx(shared["epochs"], rel=0.01)
    _, own = planned(gossamer, "--from-scratch", "--members", "4")
    assert [shared["tokens"] / extra, own["tokens"]] == pytest.approx([20 * own["parameters"]] * 2, rel=0.01)
    assert 4 * own["steps"] == pytest.approx(shared["steps"], rel=0.01)


def test_a_given_length_is_kept_and_a_longer_run_has_larger_steps(gossamer):
    short, _ = planned(gossamer, "--from-scratch", "--steps", "30")
    assert (short.train.steps, short.optimizer.warmup_steps) == (30, 10)
    long, facts = planned(gossamer, "--from-scratch", "--for", "2h")
    assert facts["duration_s"] == pytest.approx(7200, rel=0.01)
    assert long.train.batch > 8 * short.train.batch
    assert planned(gossamer, "--from-scratch", "--epochs", "2")[1]["epochs"] == pytest.approx(2, rel=0.01)


@pytest.mark.system
def test_full_continues_the_pretraining_of_all_weights(gossamer):
    write_notes(35_000)
    spec, facts = planned(gossamer, "--full", "--share-data", "--public")
    assert (type(spec.optimizer), is_pretraining(spec), spec.is_from_scratch) == (AdamWSpec, True, False)
    assert spec.optimizer.warmup_steps >= 40
    assert facts["epochs"] <= 2.01


def test_only_the_config_and_the_tokenizer_come_from_the_hub(gossamer, home, starts, tmp_path, monkeypatch):
    Path("model/LICENSE").write_text("All rights reserved.")
    Path("model/README.md").write_text("---\nlicense: other\n---\n")
    with open_hub(tmp_path / "model", tmp_path / "cache", monkeypatch) as hub:
        done = gossamer("run", "--model", NAME, *INPUTS[2:], "--from-scratch")
        assert done.code == ExitCode.OK, done.err
        gossamer("run", "--run", str(home.specs_folder / "tiny.toml"), *INPUTS[2:])
    assert not [request for request in hub.requests if "safetensors" in request]
    first, again = (start.spec for start in starts)
    assert (first, bool(first.model.name), first.model.config_from) == (again, False, NAME)
    base = home.run_folder(run_id(first)) / "base"
    assert list(home.runs_folder.rglob("*.safetensors")) == [base / "model.safetensors"]
    assert {"LICENSE", "README.md"}.isdisjoint(file.name for file in base.iterdir())
    head = load_file(base / "model.safetensors")["lm_head.weight"]
    assert (head.dtype, head.float().std().item()) == (torch.bfloat16, pytest.approx(0.02, rel=0.1))


def test_a_bare_config_is_enough_and_editing_it_starts_another_run(gossamer, starts):
    Path("model/model.safetensors").unlink()
    edit_json(CONFIG, architectures=None)
    for layers in (2, 2, 1):
        edit_json(CONFIG, num_hidden_layers=layers)
        done = gossamer("run", *INPUTS, "--from-scratch")
        assert done.code == ExitCode.OK, done.err
    first, resumed, smaller = (start.spec for start in starts)
    assert first == resumed
    assert smaller.model.parameters < first.model.parameters


def test_a_size_replaces_the_architecture_and_another_size_starts_another_run(gossamer, home, starts):
    for size in (["--size", "100k"], ["--size", "0.1M"], []):
        done = gossamer("run", *INPUTS, "--from-scratch", *size)
        assert done.code == ExitCode.OK, done.err
    sized, resumed, plain = (start.spec for start in starts)
    assert sized == resumed != plain
    assert sized.model.parameters == pytest.approx(100_000, rel=0.1)
    base = home.run_folder(run_id(sized)) / "base"
    assert json.loads((base / "config.json").read_text())["model_type"] == "qwen3"
    assert (base / "tokenizer.json").read_text() == Path("model/tokenizer.json").read_text()


@pytest.mark.parametrize(
    ("layers", "flag", "advice"),
    [(20, "--from-scratch", "--size 10M"), (200, "--full", "--model EleutherAI/pythia-14m")],
)
def test_a_large_model_is_refused_before_the_data_is_fetched(
    gossamer, home, monkeypatch, layers, flag, advice
):
    edit_json(CONFIG, hidden_size=2048, intermediate_size=8192, num_hidden_layers=layers)
    monkeypatch.setenv("GOSSAMER_MEMORY_BYTES_MAX", str(1 << 30))
    monkeypatch.setattr(new_run, "DataToShare", None)
    done = gossamer("run", *INPUTS, flag, "--share-data")
    assert done.code != ExitCode.OK
    assert advice in done.err
    assert not list(home.specs_folder.glob("*"))


def test_a_run_of_months_is_forecast_with_a_smaller_model(gossamer):
    edit_json(CONFIG, hidden_size=2048, intermediate_size=8192, num_hidden_layers=8)
    shown = gossamer("train", "new", "run.toml", *INPUTS[:2], "--device", "cpu", "--from-scratch").out
    rows = {line[:8].strip(): line[9:] for line in shown.splitlines()}
    assert "93d" in rows["time"]
    assert "--size 200M" in rows["smaller"]
    assert "of RAM" in rows["needs"]


def test_a_mixture_of_experts_is_refused(gossamer):
    transformers.MixtralConfig(hidden_size=64, intermediate_size=8, num_hidden_layers=1).save_pretrained(
        "model"
    )
    assert "load-balancing" in gossamer("run", *INPUTS, "--from-scratch").err


@pytest.mark.parametrize(
    "options",
    [
        ("--full",),
        ("--size", "1M", *INPUTS),
        *(("--size", size, "--from-scratch", *INPUTS) for size in ("360", "8B", "360MB", "nan")),
        ("--full", "--lora", *INPUTS),
        ("--from-scratch", "--full", *INPUTS),
        ("--from-scratch", "--one-byte", *INPUTS),
    ],
)
def test_contradictory_options_are_refused(gossamer, options):
    done = gossamer("train", "new", "run.toml", *options)
    assert (done.code, options[0] in done.err) == (ExitCode.USAGE, True)


@pytest.mark.system
def test_conversations_are_left_to_a_fine_tune(gossamer, home, starts):
    gossamer("data", "sample", "chats.jsonl")
    assert "plain text" in gossamer("run", *INPUTS[:2], "--data", "chats.jsonl", "--from-scratch").err
    gossamer("run", *INPUTS, "--from-scratch")
    trio.run(Checkpoints(LocalDisk(home.run_folder(run_id(starts[0].spec)))).save, 5, b"weights")
    refused = gossamer("train", "continue", "more.toml", "--data", "chats.jsonl")
    assert "gossamer run --model ./model-pretrained --full --data chats.jsonl" in refused.err
