"""What a new user meets first: the help and the sample data."""

import json
import re

import pytest

from gossamer.cli.exit_codes import ExitCode
from gossamer.training.data.batches.corpus import Corpus
from gossamer.training.data.sample_chats import FIRST_QUESTION
from tests.sources import ROOT


def test_help_leads_with_fine_tuning(gossamer):
    shown = gossamer("--help").out
    assert "gossamer run --model" in "".join(shown.splitlines()[:10])
    places = [shown.index(f"│ {name} ") for name in ("run", "join", "chat", "testnet", "status", "init")]
    assert places == sorted(places)


@pytest.mark.parametrize("words", [(), ("run",), ("train",), ("train", "new")])
def test_help_shows_the_help_of_a_command(gossamer, words):
    shown = gossamer("help", *words)
    assert (shown.code, shown.out) == (ExitCode.OK, gossamer(*words, "--help").out)


def test_help_refuses_an_unknown_subcommand(gossamer):
    assert gossamer("help", "train", "old").code == ExitCode.USAGE


def test_help_as_json_lists_the_exit_codes(gossamer):
    assert json.loads(gossamer("help", "--json").out)["0"] == "success"


def test_all_sample_conversations_are_distinct_and_usable(gossamer, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    count = json.loads(gossamer("data", "sample", "--json").out)["conversations"]
    text = (tmp_path / "chats.jsonl").read_text()
    assert len({json.loads(line)["messages"][1]["content"] for line in text.splitlines()}) == count
    assert all(word in FIRST_QUESTION and word not in text for word in ("Ada", "pianos", "Lisbon"))
    assert f"{count:,} documents" in Corpus.load("jsonl", tmp_path / "chats.jsonl").summary
    assert "--data chats.jsonl" in gossamer("data", "sample").out


@pytest.mark.parametrize(
    ("name", "problem"),
    [("mine.jsonl", "already exists"), ("no/a.jsonl", "cannot write"), ("a.csv", "must end in")],
)
def test_sample_data_refuses_an_unsuitable_file(gossamer, tmp_path, name, problem):
    (tmp_path / "mine.jsonl").write_text("mine")
    refused = gossamer("data", "sample", str(tmp_path / name))
    assert refused.code != ExitCode.OK
    assert problem in refused.err
    assert (tmp_path / "mine.jsonl").read_text() == "mine"


def test_the_readme_starts_with_the_sample_and_the_command_that_it_suggests(gossamer, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    readme = (ROOT / "README.md").read_text("utf-8")
    first, second, *_ = re.findall(r"^gossamer ([^#\n]+)", readme, re.MULTILINE)
    assert second.removeprefix("run").partition("--share-data")[0].strip() in gossamer(*first.split()).out
