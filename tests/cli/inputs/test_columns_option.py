"""The column mapping reaches the reader from every command and setting that takes data."""

import json

import pytest

from gossamer.cli.main import main
from gossamer.cli.testnet.members import prepare_nodes
from gossamer.node.home.config import ConfigError
from gossamer.node.home.config_file import load_config
from gossamer.node.home.folder import Home
from gossamer.node.planning import length, step_time
from gossamer.node.trainer.building import data_location
from gossamer.training.data.parsing.columns import Columns
from gossamer.training.inner.tasks import load_data
from gossamer.training.spec.run_spec import load_run_spec
from gossamer.training.spec.sections import JsonlDataSpec
from tests.cli.testnet.launches import launch_plan

MAPPING = "question=Frage,answer=Antwort"
COLUMNS = Columns.parse(MAPPING.split(","))


@pytest.fixture
def sheet(tmp_path):
    file = tmp_path / "sheet.csv"
    file.write_text(
        "Nr;Frage;Antwort\n" + "".join(f"{number};Kiste {number}?;Oben.\n" for number in range(50))
    )
    return file


def test_train_new_uses_the_mapping_and_repeats_it_in_its_advice(tmp_path, sheet, capsys, monkeypatch):
    monkeypatch.setattr(length, "step_time", lambda *_: step_time.StepTime(2.0, "cpu", is_timed=True))
    command = ["train", "new", str(tmp_path / "run.toml"), "--data", str(sheet), "--epochs", "1"]
    assert main(command)
    assert "--columns question=COLUMN" in " ".join(capsys.readouterr().err.split())
    assert not main([*command, "--columns", MAPPING])
    out = " ".join(capsys.readouterr().out.split())
    assert "50 conversations" in out
    assert "ignored fields: nr (50 records)" in out
    assert out.count(f"--columns {MAPPING}") == out.count("--data ") > 1
    assert load_run_spec(tmp_path / "run.toml").data == JsonlDataSpec(reader=2)


@pytest.mark.parametrize("origin", ["file", "environment", "flag"])
def test_node_learns_the_mapped_columns(tmp_path, sheet, origin):
    file = tmp_path / "config.toml"
    file.write_text(f"columns = {json.dumps(MAPPING.split(','))}" if origin == "file" else "")
    environ = {"GOSSAMER_COLUMNS": MAPPING} if origin == "environment" else {}
    flags = {"data_path": str(sheet), "columns": MAPPING if origin == "flag" else None}
    spec = launch_plan(tmp_path / "swarm", "--data", sheet, "--columns", MAPPING).spec
    corpus = load_data(
        spec, data_location(Home.at(tmp_path / "home"), load_config(file, environ, flags).config, spec)
    )
    assert b"?\nassistant: Oben.\n" in corpus.train.tobytes()
    assert corpus.summary.endswith("ignored fields: nr (50 records)")


def test_invalid_setting_names_its_origin(tmp_path):
    with pytest.raises(ConfigError, match=r"--columns: .* the field comes first"):
        load_config(tmp_path / "config.toml", {}, {"columns": "Frage=question"})


def test_testnet_passes_the_mapping_to_its_nodes(tmp_path, sheet):
    plan = launch_plan(tmp_path / "swarm", "-n", 2, "--alone", 1, "--data", sheet, "--columns", MAPPING)
    swarm, alone = prepare_nodes(plan)
    assert [MAPPING in node.command([]) for node in (*swarm, *alone)] == [True] * 3
