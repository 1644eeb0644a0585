"""``gossamer train new`` writes a valid, commented run spec and never overwrites a file."""

import json
import re
from pathlib import Path

import msgspec
import numpy as np
import pytest
import torch
from msgspec import UNSET
from msgspec.structs import replace

from gossamer.cli.exit_codes import ExitCode
from gossamer.cli.main import main
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.node.planning.founder import as_continued, founder_of
from gossamer.node.planning.request import with_traffic_budget
from gossamer.node.planning.step_time import StepTime
from gossamer.node.starting.base_model import resolve_base_model
from gossamer.p2p.identity.keys import Identity
from gossamer.training.data.batches.npz_files import read_examples
from gossamer.training.spec.defaults import default_run, for_strangers
from gossamer.training.spec.models import HuggingFaceSpec, LoraSpec, MlpSpec
from gossamer.training.spec.run_spec import load_run_spec
from gossamer.training.spec.sections import JsonlDataSpec, TextDataSpec
from tests.cli.testnet.launches import launch_plan
from tests.node.downloads.hub_mock import COMMIT, NAME, open_hub
from tests.training.publish import gguf_models
from tests.training.tiny_models import CHATML, edit_json, save_model


@pytest.fixture(autouse=True)
def _skip_timing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "gossamer.node.planning.length.step_time", lambda *_: StepTime(0.5, "cpu", is_timed=True)
    )


def test_new_spec_is_the_default_run_named_after_the_file(tmp_path: Path, home: Home) -> None:
    file = tmp_path / "My Run 1.toml"
    assert main(["train", "new", str(file)]) == ExitCode.OK
    expected = with_traffic_budget(default_run("my-run-1"), 400 * 10**9)
    assert load_run_spec(file) == msgspec.structs.replace(expected, founder=founder_of(home))
    assert main(["train", "new", str(tmp_path / "b.toml"), "--name", "other"]) == ExitCode.OK
    assert load_run_spec(tmp_path / "b.toml").name == "other"


@pytest.mark.parametrize(
    ("flags", "budget", "is_slowed"),
    [
        ([], 400 * 10**9, False),
        (["--traffic", "20 mb"], 20 * 10**6, True),
        (["--traffic", "none"], UNSET, False),
    ],
)
def test_the_plan_states_the_traffic_budget(tmp_path, capsys, flags, budget, is_slowed) -> None:
    assert main(["train", "new", str(tmp_path / "a.toml"), *flags]) == ExitCode.OK
    assert load_run_spec(tmp_path / "a.toml").schedule.traffic_bytes_max == budget
    said = capsys.readouterr().out
    assert ("in 30 days; a member moves up to" in said, "slowed " in said) == (bool(budget), is_slowed)


@pytest.mark.parametrize("text", ["400", "8 Mbit/s", "much"])
def test_a_budget_that_is_probably_not_meant_is_refused(tmp_path, text) -> None:
    assert main(["train", "new", str(tmp_path / "a.toml"), "--traffic", text]) == ExitCode.USAGE


def test_public_flag_changes_only_the_rules_for_strangers(tmp_path: Path, home: Home) -> None:
    for name, flags in (("for-us", []), ("for-all", ["--public"])):
        assert main(["train", "new", str(tmp_path / f"{name}.toml"), "--name", "mine", *flags]) == ExitCode.OK
    ours, all_welcome = ((tmp_path / f"{name}.toml").read_text() for name in ("for-us", "for-all"))
    added = set(all_welcome.splitlines()) - set(ours.splitlines())
    assert {line for line in added if " = " in line} == {
        'newcomers = "earned"',
        "replicas = 2",
        "rate = 1.13",
        "stewards = [",
    }
    assert f'    "{Identity.load(home.identity_file).peer}",' in added
    assert all("founder" in line for line in set(ours.splitlines()) - set(all_welcome.splitlines()))


def test_further_stewards_need_a_public_run_and_a_peer_id(tmp_path: Path, home: Home) -> None:
    file, friend = tmp_path / "run.toml", Identity.generate().peer
    assert main(["train", "new", str(file), "--steward", friend]) == ExitCode.USAGE
    assert main(["train", "new", str(file), "--public", "--steward", friend[-8:]]) == ExitCode.USAGE
    assert main(["train", "new", str(file), "--public", "--steward", friend]) == ExitCode.OK
    assert load_run_spec(file).stewards == (Identity.load(home.identity_file).peer, friend)


def test_whoever_continues_a_public_run_becomes_its_steward(home: Home) -> None:
    own, other = founder_of(home), Identity.generate().peer
    for before, after in (([other], (own,)), ([], (own,)), ([other, own], (other, own))):
        assert as_continued(home, for_strangers(default_run("ours"), before)).stewards == after
    assert as_continued(home, default_run("ours")) == msgspec.structs.replace(
        default_run("ours"), founder=own
    )


def test_every_section_has_a_comment(tmp_path: Path) -> None:
    file = tmp_path / "run.toml"
    main(["train", "new", str(file)])
    lines = file.read_text().splitlines()
    sections = [number for number, line in enumerate(lines) if line.startswith("[")]
    assert len(sections) == 5
    assert all(lines[number - 1].startswith("# ") for number in sections)


def test_testnet_uses_the_same_default_run(tmp_path: Path) -> None:
    spec = launch_plan(tmp_path).spec
    assert spec == replace(with_traffic_budget(default_run("testnet"), None), founder=spec.founder)


def test_existing_file_is_not_overwritten(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "run.toml"
    file.write_text("mine")
    assert main(["train", "new", str(file)]) == ExitCode.FAILED
    assert file.read_text() == "mine"
    assert "it exists" in capsys.readouterr().err


def test_missing_folder_is_explained(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["train", "new", str(tmp_path / "nowhere" / "run.toml")]) == ExitCode.FAILED
    assert "existing folder" in capsys.readouterr().err


def test_invalid_name_writes_nothing(tmp_path: Path) -> None:
    file = tmp_path / "run.toml"
    assert main(["train", "new", str(file), "--name", "No Spaces"]) != ExitCode.OK
    assert not file.exists()


def test_json_output(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "run.toml"
    main(["--json", "train", "new", str(file)])
    result = json.loads(capsys.readouterr().out)
    assert (result["file"], result["name"], result["steps"], result["step_s"]) == (str(file), "run", 600, 0.5)
    assert 0 < result["epochs"] < 1


# --- pretrained models ------------- ----------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory of a tiny chat model."""
    folder = tmp_path_factory.mktemp("models") / "tiny"
    save_model(folder, "llama", chat=CHATML)
    return folder


@pytest.fixture
def chats(tmp_path: Path) -> Path:
    """Three conversations."""
    line = json.dumps(
        {"messages": [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello"}]}
    )
    file = tmp_path / "chats.jsonl"
    file.write_text(f"{line}\n" * 3)
    return file


def new(capsys: pytest.CaptureFixture[str], file: Path, *arguments: object) -> tuple[int, str, str]:
    code = main(["train", "new", str(file), *map(str, arguments)])
    captured = capsys.readouterr()
    return code, captured.out, captured.err


def test_hub_model_is_pinned_without_downloading_weights(
    tmp_path: Path,
    model: Path,
    chats: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    file = tmp_path / "run.toml"
    with open_hub(model, tmp_path / "cache", monkeypatch) as hub:
        code, out, err = new(capsys, file, "--model", NAME, "--lora", "--data", chats)
    assert code == ExitCode.OK, err
    assert not hub.downloaded_weights
    spec = load_run_spec(file)
    assert isinstance(spec.model, HuggingFaceSpec)
    assert (spec.model.name, spec.model.revision) == (NAME, COMMIT)
    assert spec.model.lora == LoraSpec()
    assert isinstance(spec.data, JsonlDataSpec)
    assert "3 conversations" in out
    assert spec.train.steps == 20, "little data gives the minimum number of steps"
    assert spec.exchange.every_steps <= 4
    assert "covers   unknown: the text is too short" in out
    assert re.search(r"[\d,]+ of [\d,]+ parameters", out)
    assert f"gossamer testnet up --run {file} --data {chats} --alone 1" in out
    assert f"gossamer run --run {file} --data {chats}" in out


def test_one_rejected_conversation_is_tolerated(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    strict = (
        "{% if messages[0].role != 'user' %}{{ raise_exception('begin with the user') }}{% endif %}" + CHATML
    )
    save_model(tmp_path / "model", chat=strict)
    turns = [{"role": "assistant", "content": "Hello."}, {"role": "user", "content": "Hello."}]
    odd, usual = json.dumps({"messages": turns}), json.dumps({"messages": turns[::-1]})
    data = tmp_path / "chats.jsonl"
    for records, expected in (([odd, usual, usual], ExitCode.OK), ([odd], ExitCode.CONFIG)):
        data.write_text("\n".join(records))
        code, _, err = new(
            capsys, tmp_path / f"{len(records)}.toml", "--model", tmp_path / "model", "--data", data
        )
        assert code == expected, err


def test_every_section_of_a_fine_tuning_spec_has_a_comment(
    tmp_path: Path, model: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "run.toml"
    assert new(capsys, file, "--model", model, "--lora")[0] == ExitCode.OK
    lines = file.read_text().splitlines()
    sections = [number for number, line in enumerate(lines) if line.startswith("[")]
    assert "[model.lora]" in lines
    assert all(lines[number - 1].startswith("# ") for number in sections)
    assert [line.partition(" = ")[0] for line in lines if re.match(r"\w+ = ", line)] == [
        *("name", "recipe", "founder", "kind", "context", "rank", "alpha", "target_modules", "source"),
        *("kind", "learning_rate", "warmup_steps", "steps", "batch"),
        "traffic_bytes_max",
    ]


@pytest.mark.parametrize(("later_answer", "context"), [("Yes.", 256), ("Yes. " * 90, 512)])
def test_a_cpu_takes_smaller_steps_only_if_the_records_fit(
    tmp_path, capsys, monkeypatch, later_answer, context
):
    monkeypatch.setattr("gossamer.node.planning.step_size.resolve_device", lambda _: torch.device("cpu"))
    model, data, file = tmp_path / "model", tmp_path / "data.jsonl", tmp_path / "run.toml"
    save_model(model, "llama")
    edit_json(model / "config.json", max_position_embeddings=1024)
    records = [{"question": f"Is it {n}?", "answer": later_answer if n >= 580 else "No."} for n in range(600)]
    data.write_text("\n".join(map(json.dumps, records)))
    code, _, err = new(capsys, file, "--model", model, "--lora", "--data", data)
    assert code == ExitCode.OK, err
    spec = load_run_spec(file)
    assert (spec.model.context, spec.train.batch) == (context, 1)


def test_local_model_is_passed_as_base_at_startup(
    tmp_path: Path, model: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "run.toml"
    code, out, err = new(capsys, file, "--model", model)
    assert code == ExitCode.OK, err
    assert f"gossamer run --run {file} --base {model} --data PATH" in out
    spec = load_run_spec(file)
    assert isinstance(spec.model, HuggingFaceSpec)
    assert not spec.model.name
    assert not spec.model.lora
    assert spec.model.context == 64, "the model's maximum context"
    based = resolve_base_model(spec, NodeConfig(base_path=model), explicit=True)
    assert isinstance(based.model, HuggingFaceSpec)
    assert based.model.files


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["--lora"], "--lora needs"),
        (["--model", "./nowhere"], "nowhere is not a directory"),
        (["--data", "nowhere.jsonl"], "nowhere.jsonl"),
        (["--data", ""], "is empty"),
        (["--data", "digits.npz"], "cannot read examples from digits.npz"),
        (["--data", "digits.npz", "--model", "a/b"], "labelled examples"),
    ],
)
def test_invalid_input_writes_nothing(
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    arguments: list[str],
    expected: str,
) -> None:
    monkeypatch.chdir(tmp_path)
    code, _, err = new(capsys, Path("run.toml"), *arguments)
    assert code != ExitCode.OK
    assert expected in err
    assert not Path("run.toml").exists()


@pytest.mark.parametrize(
    ("labels", "classes"),
    [
        (np.arange(60) % 10, 10),
        (np.arange(60) % 10 + 1, 10),
        (np.eye(4)[np.arange(60) % 4], 4),
        ((np.arange(60) % 3).astype(float)[:, None], 3),
        (np.zeros(60, int), 2),
    ],
    ids=["from 0", "from 1", "one-hot", "a column of floats", "of one class"],
)
def test_labelled_examples_get_a_matching_mlp(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], labels: np.ndarray, classes: int
) -> None:
    data = tmp_path / "digits.npz"
    np.savez(data, x=np.random.default_rng(0).random((60, 2, 4)), y=labels)
    code, out, err = new(capsys, tmp_path / "run.toml", "--data", data)
    assert code == ExitCode.OK, err
    assert f"8 features, of {classes} classes" in out
    assert f"gossamer run --run {tmp_path / 'run.toml'} --data {data}" in out
    spec = load_run_spec(tmp_path / "run.toml")
    assert isinstance(spec.model, MlpSpec)
    read_examples(data, inputs=spec.model.inputs, classes=spec.model.classes)
    assert launch_plan(tmp_path / "swarm", "--data", data).spec.model == spec.model


def test_error_names_the_model_option_instead_of_base(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "model").mkdir()
    (tmp_path / "model" / "config.json").write_text("{")
    (tmp_path / "model" / "tokenizer.json").write_text("{}")
    _, _, err = new(capsys, tmp_path / "run.toml", "--model", tmp_path / "model")
    assert "--model DIRECTORY" in err
    assert "--base" not in err


def test_data_format_selects_the_source(
    tmp_path: Path, chats: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert new(capsys, tmp_path / "a.toml", "--data", chats)[0] == ExitCode.OK
    assert isinstance(load_run_spec(tmp_path / "a.toml").data, JsonlDataSpec)
    (tmp_path / "story.txt").write_text("Once upon a time")
    assert new(capsys, tmp_path / "b.toml", "--data", tmp_path / "story.txt")[0] == ExitCode.OK
    assert isinstance(load_run_spec(tmp_path / "b.toml").data, TextDataSpec)


@pytest.mark.parametrize(("activation", "is_convertible"), [("silu", True), ("relu", False)])
def test_a_model_that_cannot_become_gguf_is_reported(gossamer, tmp_path, activation, is_convertible):
    gguf_models.save_model(tmp_path / "base", "smollm2", hidden_act=activation)
    done = gossamer("train", "new", "run.toml", "--model", "./base", "--lora")
    assert done.code == ExitCode.OK, done.err
    assert ("not as GGUF" not in done.out) == is_convertible


def test_one_byte_flag_writes_a_run_with_adapters(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    save_model(tmp_path / "base")
    file, model = tmp_path / "run.toml", ["--model", str(tmp_path / "base")]
    assert main(["train", "new", str(file), "--one-byte", *model, "--steps", "50"]) == ExitCode.OK
    spec, output = load_run_spec(file), capfd.readouterr().out
    assert spec.lora.rank == 24
    assert not spec.probes_weights
    assert spec.train.steps == 50
    assert "[optimizer]" not in file.read_text()
    assert f"at most {spec.one_byte.probes} one-byte probes" in output
    for flags in ([], [*model, "--public"], [*model, "--patience", "5"]):
        assert main(["train", "new", str(tmp_path / "other.toml"), "--one-byte", *flags]) == ExitCode.USAGE
    assert main(["run", *model, "--forward-only", "--home", str(tmp_path / "home")]) == ExitCode.USAGE
    assert "needs one-byte mode" in capfd.readouterr().err
