"""What people name as their data: of which kind it is, and whether their run learns from it."""

from __future__ import annotations

import gzip
import json
from pathlib import Path

import pytest

from gossamer.cli.inputs.data_files import data_for, look_at
from gossamer.common.errors import GossamerError
from gossamer.node.daemon.training_setup import check_data
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import JsonlDataSpec, TextDataSpec

CHAT = {"messages": [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello"}]}
OWN = RunSpec(name="notes", data=TextDataSpec())


def write_records(file: Path, *records: object) -> Path:
    file.write_text("".join(json.dumps(record) + "\n" for record in records))
    return file


@pytest.mark.parametrize(
    ("record", "said"),
    [
        (CHAT, "2 conversations in a.jsonl"),
        ({"prompt": "1 + 1 =", "completion": " 2"}, "2 prompts with completions in a.jsonl"),
        ({"text": "Once upon a time"}, "2 texts in a.jsonl"),
    ],
)
def test_records_are_told_by_their_keys(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, record: object, said: str
) -> None:
    monkeypatch.chdir(tmp_path)
    write_records(Path("a.jsonl"), record, record)
    look = look_at(Path("a.jsonl"))
    assert (look.source, look.said) == ("jsonl", said)


def test_packed_records_are_records(tmp_path: Path) -> None:
    file = tmp_path / "a.jsonl.gz"
    file.write_bytes(gzip.compress(json.dumps(CHAT).encode()))
    assert look_at(file).source == "jsonl"


@pytest.mark.parametrize(
    ("file", "said"),
    [(None, "no path to it is set"), ("bad.jsonl", "the keys question"), ("home", "own home")],
)
def test_data_are_looked_at_before_a_large_model_is_downloaded_for_them(
    tmp_path: Path, file: str | None, said: str
) -> None:
    (tmp_path / "home").mkdir()
    write_records(tmp_path / "bad.jsonl", {"question": "1 + 1?"})
    spec = RunSpec(name="chats", init="shared", model=HuggingFaceSpec(name="a/b"), data=JsonlDataSpec())
    config = NodeConfig(data_path=None if file is None else tmp_path / file)
    with pytest.raises(GossamerError, match=said):
        check_data(Home.at(tmp_path / "home"), config, spec)


def test_a_folder_is_what_most_of_it_is(tmp_path: Path) -> None:
    (tmp_path / "story.txt").write_text("Once upon a time. " * 100)
    write_records(tmp_path / "settings.json", {"theme": "dark"})
    assert look_at(tmp_path).source == "text"
    write_records(tmp_path / "chats.jsonl", *[CHAT] * 100)
    assert look_at(tmp_path).source == "jsonl"


def test_what_is_read_otherwise_than_its_name_says_is_told(tmp_path: Path) -> None:
    (tmp_path / "book.txt").write_text("A line of a book.\n" * 200)
    (tmp_path / "a.jsonl").write_text(json.dumps({"text": "a"}) + "\n")
    (tmp_path / "old.txt").write_text("Früh am Fluß.\n" * 20, "cp1252")
    said = look_at(tmp_path).said
    assert "read as Windows-1252: old.txt" in said
    assert said.endswith("a.jsonl")


def test_records_without_the_expected_keys_are_told_which_they_have(tmp_path: Path) -> None:
    file = write_records(tmp_path / "a.jsonl", {"question": "1 + 1?", "answer": "2"})
    with pytest.raises(GossamerError, match="question, answer"):
        look_at(file)


def test_examples_for_an_mlp_are_no_text(tmp_path: Path) -> None:
    with pytest.raises(GossamerError, match="labelled examples"):
        look_at(tmp_path / "digits.npz")


def test_a_run_learns_from_what_is_named_or_else_from_the_variable(tmp_path: Path) -> None:
    (tmp_path / "a").mkdir()
    (tmp_path / "b").mkdir()
    environ = {"GOSSAMER_DATA_PATH": str(tmp_path / "b")}
    assert data_for(OWN, tmp_path / "a", environ) == (tmp_path / "a").resolve()
    assert data_for(OWN, None, environ) == (tmp_path / "b").resolve()
    assert data_for(RunSpec(name="python"), None, environ) is None


@pytest.mark.parametrize(
    ("spec", "given", "said"),
    [
        (OWN, None, "none are named"),
        (OWN, "nowhere", "there is no nowhere"),
        (RunSpec(name="python"), "texts", "does not learn from texts"),
        (RunSpec(name="chats", data=JsonlDataSpec()), None, "none are named"),
    ],
)
def test_data_that_do_not_fit_the_run_are_refused(spec: RunSpec, given: str | None, said: str) -> None:
    with pytest.raises(GossamerError, match=said) as caught:
        data_for(spec, None if given is None else Path(given), {"GOSSAMER_DATA_PATH": ""})
    assert caught.value.fix
