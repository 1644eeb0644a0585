"""The length of a new run in steps, epochs and time."""

import contextlib
import json
import random

import numpy as np
import pytest
import typer

from gossamer.cli.exit_codes import ExitCode
from gossamer.cli.inputs.durations import parse_time_s
from gossamer.cli.inputs.length_options import parse_epochs
from gossamer.cli.main import main
from gossamer.node.planning import epoch, length, step_time
from gossamer.training.data.batches.corpus import Corpus
from gossamer.training.data.batches.labelled import LabelledData
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.run_spec import load_run_spec
from gossamer.training.tokens.dataset import TokenData
from gossamer.training.tokens.run_rules import with_run_rules
from gossamer.training.tokens.tokenization import ModelEncoder
from tests.cli.testnet.launches import launch_plan
from tests.training.tiny_models import CHATML, save_model


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    folder = tmp_path_factory.mktemp("models") / "tiny"
    save_model(folder, "llama")
    return folder


@pytest.fixture(scope="module")
def records(tmp_path_factory):
    """More records than a sample holds. Some prompts are longer than the context, and a third are duplicates."""
    rng = random.Random(1)

    def words(most):
        return " ".join(str(rng.randrange(1000)) for _ in range(rng.randint(1, most)))

    lines = [json.dumps({"prompt": words(30), "completion": words(6)}) for _ in range(4000)]
    file = tmp_path_factory.mktemp("data") / "records.jsonl"
    file.write_text("\n".join(lines + lines[:2000]))
    return file


@pytest.fixture
def fixed_speed(monkeypatch):
    monkeypatch.setattr(length, "step_time", lambda *_: step_time.StepTime(2.0, "cpu", is_timed=True))


@pytest.fixture
def new(tmp_path, capsys):
    def run(*arguments):
        file = tmp_path / "run.toml"
        file.unlink(missing_ok=True)
        code = main(["train", "new", str(file), *map(str, arguments)])
        captured = capsys.readouterr()
        assert file.exists() == (code == ExitCode.OK), captured.err
        return (load_run_spec(file), captured.out) if file.exists() else (code, captured.err)

    return run


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("90m", 5400), ("1h30m", 5400), ("1H 30 min", 5400), ("1.5 hours", 5400), (".5d", 43200), (" 45s ", 45)],
)
def test_times(text, seconds):
    assert parse_time_s(text) == seconds


def test_parsers_return_a_positive_number_or_refuse():
    rng = random.Random(1)
    pieces = [
        "",
        " ",
        "-",
        ".",
        "0",
        "1",
        "30",
        "9" * 400,
        "h",
        "m",
        "days",
        "%",
        "e",
        "nan",
        "inf",
        "²",
        "\0",
    ]
    for _ in range(3000):
        text = "".join(rng.choices(pieces, k=rng.randint(1, 5)))
        for parse in (parse_time_s, parse_epochs):
            with contextlib.suppress(typer.BadParameter):
                assert 0 < parse(text) < float("inf"), text
    assert parse_epochs("50%") == parse_epochs("0.5") == 0.5


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["--epochs", "2", "--for", "1h"], "--epochs and --for"),
        (["--for", "3"], "give each number a unit"),
        (["--for", "0m"], "more than zero"),
        (["--for", "1s"], "no run fits in 1s"),
        (["--epochs", "0"], "above zero"),
        (["--epochs", "1e308"], "more than 100,000,000 steps"),
    ],
)
def test_impossible_lengths_are_refused(new, fixed_speed, arguments, expected):
    code, err = new(*arguments)
    assert code in (ExitCode.USAGE, ExitCode.CONFIG)
    assert expected in err


def test_estimate_follows_the_setting_for_completions(new, fixed_speed, tmp_path, monkeypatch):
    save_model(tmp_path / "chat", chat=CHATML)
    data = tmp_path / "pairs.jsonl"
    data.write_text("".join(f'{{"prompt": "file {n}", "completion": "line"}}\n' for n in range(500)))
    arguments = ("--model", tmp_path / "chat", "--data", data, "--epochs", "20")
    turns, _ = new(*arguments)
    monkeypatch.setenv("GOSSAMER_PLAIN_COMPLETIONS", "true")
    plain, _ = new(*arguments)
    assert turns.train.steps > 1.5 * plain.train.steps
    assert turns.data == plain.data


def test_epochs_match_the_real_packing(new, fixed_speed, model, records):
    spec, out = new("--model", model, "--data", records, "--epochs", "2")
    with contextlib.closing(ModelEncoder(Pretrained.read(model))) as encoder:
        tokens = TokenData.prepare(
            "jsonl", with_run_rules(DataLocation(records), spec), encoder, held_out_bytes=4096
        )
    sequences = len(tokens.batches(part=None, context=spec.model.context, batch=1, seed=b""))
    assert spec.train.steps * spec.train.batch / sequences == pytest.approx(2, rel=0.04)
    assert "about 2 epochs of the data per member" in out
    shared, out = new("--model", model, "--data", records, "--epochs", "2", "--members", "4")
    assert shared.train.steps == pytest.approx(spec.train.steps / 4, abs=1)
    assert "about 2 epochs of the data, when 4 members" in out
    assert "one member alone covers about 50% of the data" in out


def test_epochs_need_the_data(new, fixed_speed, model):
    code, err = new("--model", model, "--epochs", "1")
    assert (code, "--data PATH" in err) == (ExitCode.CONFIG, True)


def test_epochs_of_bytes_and_of_examples(new, fixed_speed, records, tmp_path):
    spec, _ = new("--data", records, "--epochs", "3")
    read = spec.train.steps * spec.train.batch * spec.model.context
    assert read / len(
        Corpus.load("jsonl", with_run_rules(DataLocation(records), spec)).train
    ) == pytest.approx(3, rel=0.01)
    data = tmp_path / "digits.npz"
    np.savez(data, x=np.random.default_rng(0).random((900, 4)), y=np.arange(900) % 3)
    spec, _ = new("--data", data, "--epochs", "10")
    examples = len(LabelledData.load(data, inputs=4, classes=3).train)
    assert spec.train.steps * spec.train.batch / examples == pytest.approx(10, rel=0.01)


def test_large_data_is_read_whole_only_for_epochs(new, fixed_speed, records, monkeypatch):
    exact, _ = new("--data", records, "--epochs", "1")
    monkeypatch.setattr(epoch, "READ_DOCUMENTS_MAX", 1000)
    assert "covers   less than" in new("--data", records)[1]
    assert new("--data", records, "--epochs", "1")[0] == exact


def test_time_is_filled_with_steps_and_evaluations(new, fixed_speed, records):
    spec, out = new("--data", records, "--for", "1h30m")
    assert 2600 < spec.train.steps < 2700
    assert "about 1h30m on this machine" in out


@pytest.mark.sweep
@pytest.mark.parametrize("steps", [1, 2, 20])
def test_short_run_reaches_its_peak_rate_and_merges(new, fixed_speed, records, steps):
    spec, _ = new("--data", records, "--steps", steps)
    assert spec.train.steps == steps
    assert spec.optimizer.warmup_steps <= steps / 2
    assert steps // spec.exchange.every_steps >= min(steps, 5)
    assert (
        launch_plan(records.parent / "swarm", "--data", records, "--steps", steps).spec.optimizer
        == spec.optimizer
    )


def test_patience_needs_merges_during_the_run(new, fixed_speed, records, tmp_path):
    assert new("--data", records, "--patience", "50")[0].train.patience == 50
    assert "# patience: " in (tmp_path / "run.toml").read_text()
    np.savez(tmp_path / "digits.npz", x=np.eye(20), y=np.arange(20) % 2)
    assert "cannot stop early" in new("--data", tmp_path / "digits.npz", "--patience", "50")[1]


def test_testnet_divides_an_epoch_between_its_nodes(records, tmp_path, capsys):
    one, four = (launch_plan(tmp_path / "swarm", "--data", records, "--epochs", 2, "-n", n) for n in (1, 4))
    assert four.spec.train.steps == pytest.approx(one.spec.train.steps / 4, abs=1)
    assert "4 nodes cover about 2 epochs of the data" in capsys.readouterr().err


@pytest.mark.parametrize("with_data", [True, False])
def test_model_at_hand_is_timed(new, model, records, monkeypatch, with_data):
    monkeypatch.setattr(length, "BRIEF", step_time.Effort(timed_s=0, total_s_max=float("inf")))
    assert "timed at" in new("--model", model, "--lora", *(["--data", records] if with_data else []))[1]


def test_model_without_weights_gets_a_labelled_estimate(new, model, tmp_path):
    (tmp_path / "model").mkdir()
    for file in model.glob("*.json"):
        (tmp_path / "model" / file.name).write_bytes(file.read_bytes())
    assert "estimated from the model's size, not timed" in new("--model", tmp_path / "model")[1]


def test_slow_model_is_not_loaded(new, model, monkeypatch):
    monkeypatch.setattr(length, "BRIEF", step_time.Effort(timed_s=0, total_s_max=0))
    assert "not timed" in new("--model", model)[1]
