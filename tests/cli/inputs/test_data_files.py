"""Detecting the format of the user's data, and checking it against the run."""

import gzip
import json
from pathlib import Path

import pytest

from gossamer.common.errors import GossamerError
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.node.planning.data_files import inspect_data, resolve_data_path
from gossamer.node.trainer.building import check_data
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import JsonlDataSpec, TextDataSpec

CHAT = {"messages": [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello"}]}
OWN = RunSpec(name="notes", data=TextDataSpec())


def write_examples(file: Path, *examples: object) -> Path:
    file.write_text("".join(json.dumps(example) + "\n" for example in examples))
    return file


@pytest.mark.parametrize(
    ("example", "expected"),
    [
        (CHAT, "2 conversations in a.jsonl"),
        ({"prompt": "1 + 1 =", "completion": " 2"}, "2 prompts with completions in a.jsonl"),
        ({"text": "Once upon a time"}, "2 texts in a.jsonl"),
    ],
)
def test_example_kind_is_detected_from_its_keys(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, example: object, expected: str
) -> None:
    monkeypatch.chdir(tmp_path)
    write_examples(Path("a.jsonl"), example, example)
    summary = inspect_data(Path("a.jsonl"))
    assert (summary.source, summary.description) == ("jsonl", expected)


def test_compressed_jsonl_is_detected(tmp_path: Path) -> None:
    file = tmp_path / "a.jsonl.gz"
    file.write_bytes(gzip.compress(json.dumps(CHAT).encode()))
    assert inspect_data(file).source == "jsonl"


@pytest.mark.parametrize(
    ("file", "expected"),
    [(None, "no path to yours is set"), ("bad.jsonl", "the keys question"), ("home", "own home")],
)
def test_data_is_checked_before_the_model_is_downloaded(
    tmp_path: Path, file: str | None, expected: str
) -> None:
    (tmp_path / "home").mkdir()
    write_examples(tmp_path / "bad.jsonl", {"question": "1 + 1?"})
    spec = RunSpec(name="chats", init="shared", model=HuggingFaceSpec(name="a/b"), data=JsonlDataSpec())
    config = NodeConfig(data_path=None if file is None else tmp_path / file)
    with pytest.raises(GossamerError, match=expected):
        check_data(Home.at(tmp_path / "home"), config, spec)


def test_folder_format_is_decided_by_most_bytes(tmp_path: Path) -> None:
    (tmp_path / "story.txt").write_text("Once upon a time. " * 100)
    write_examples(tmp_path / "settings.json", {"theme": "dark"})
    assert inspect_data(tmp_path).source == "text"
    write_examples(tmp_path / "chats.jsonl", *[CHAT] * 100)
    assert inspect_data(tmp_path).source == "jsonl"


def test_unexpected_encoding_or_format_is_reported(tmp_path: Path) -> None:
    (tmp_path / "book.txt").write_text("A line of a book.\n" * 200)
    (tmp_path / "a.jsonl").write_text(json.dumps({"text": "a"}) + "\n")
    (tmp_path / "old.txt").write_text("Früh am Fluß.\n" * 20, "cp1252")
    description = inspect_data(tmp_path).description
    assert "-t UTF-8 (old.txt: line 1 is not UTF-8" in description
    assert "read as records: a.jsonl" in description


def test_unknown_keys_are_named_in_the_error(tmp_path: Path) -> None:
    file = write_examples(tmp_path / "a.jsonl", {"frage": "1 + 1?", "antwort": "2"})
    with pytest.raises(GossamerError, match="frage, antwort"):
        inspect_data(file)


def test_labelled_examples_are_rejected_as_text(tmp_path: Path) -> None:
    with pytest.raises(GossamerError, match="labelled examples"):
        inspect_data(tmp_path / "digits.npz")


def test_data_option_overrides_the_environment(tmp_path: Path) -> None:
    (tmp_path / "a").mkdir()
    (tmp_path / "b").mkdir()
    environ = {"GOSSAMER_DATA_PATH": str(tmp_path / "b")}
    assert resolve_data_path(OWN, tmp_path / "a", environ) == (tmp_path / "a").resolve()
    assert resolve_data_path(OWN, None, environ) == (tmp_path / "b").resolve()
    assert resolve_data_path(RunSpec(name="python"), None, environ) is None


@pytest.mark.parametrize(
    ("spec", "given", "expected"),
    [
        (OWN, None, "no path was given"),
        (OWN, "nowhere", "nowhere does not exist"),
        (RunSpec(name="python"), "texts", "cannot train on texts"),
        (RunSpec(name="chats", data=JsonlDataSpec()), None, "no path was given"),
    ],
)
def test_missing_or_mismatched_data_is_rejected(spec: RunSpec, given: str | None, expected: str) -> None:
    with pytest.raises(GossamerError, match=expected) as caught:
        resolve_data_path(spec, None if given is None else Path(given), {"GOSSAMER_DATA_PATH": ""})
    assert caught.value.fix
