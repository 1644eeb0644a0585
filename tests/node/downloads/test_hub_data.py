"""Data sets by name, downloaded by the real datasets library from a mock hub on loopback."""

import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from gossamer.common.errors import DiskFull
from gossamer.common.formatting import format_bytes
from gossamer.node.downloads.hub_data import HubDataError, HubName, local_data
from gossamer.node.planning.data_files import inspect_data
from gossamer.training.data.batches.corpus import Corpus
from tests.node.downloads.dataset_hub import COMMIT, REPOSITORIES, open_dataset_hub, records


@pytest.fixture
def hub(tmp_path, monkeypatch):
    with open_dataset_hub(tmp_path, monkeypatch) as server:
        yield server


def learned(name):
    corpus = Corpus.load("jsonl", local_data(Path(name)))
    return [
        {line.split()[1] for line in part.tobytes().decode().splitlines() if line.startswith("user")}
        for part in (corpus.train, corpus.held_out)
    ]


def test_data_set_is_downloaded_once_and_keeps_its_splits(hub, tmp_path):
    assert learned("acme/chats") == [{"train"}, {"validation"}]
    hub.requests.clear()
    description = inspect_data(Path("acme/chats")).description
    assert description.startswith("40 conversations in acme/chats; held out: validation/")
    assert description.endswith("ignored fields: id (40 records)")
    assert not hub.requests
    shutil.rmtree(tmp_path / "hf" / "datasets")
    assert learned("acme/chats") == [{"train"}, {"validation"}]


def test_config_and_split_can_be_named(hub):
    assert learned("acme/regions:north") == [{"north"}, {"north"}]
    assert learned("hf://datasets/acme/regions@main:south:b") == [{"south"}, {"south"}]


def test_unused_splits_are_not_downloaded(hub, log_entries):
    assert learned("acme/regions:south:b") == [{"south"}, {"south"}]
    assert not [path for path in hub.requests if path.endswith(f"resolve/{COMMIT}/north.jsonl")]
    assert [entry["size"] for entry in log_entries if "size" in entry] == [
        format_bytes(len(records("south")))
    ]
    assert learned("acme/regions:south:a") == [{"north"}, {"north"}]


def test_a_data_set_that_does_not_fit_is_not_downloaded(hub, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=5000))
    with pytest.raises(DiskFull, match="not enough disk space"):
        local_data(Path("acme/chats"))
    assert not [path for path in hub.requests if "/resolve/" in path and path.endswith(".jsonl")]


@pytest.mark.parametrize(
    ("name", "what", "why", "fix"),
    [
        ("texts/mine", "texts/mine does not exist in", "has no such data set", "check the path"),
        ("acme/down", "acme/down does not exist in", "not responding", "check the path"),
        ("hf:acme/down", "cannot download", "not responding", "try again"),
        ("acme/busy", "cannot download", "limiting your requests", "hf auth login"),
        ("acme/gated", "cannot download", "accept its terms", "hf auth login"),
        ("acme/script", "cannot download", "never run", "hf download acme/script"),
        ("acme/regions", "several configs", "north, south", "acme/regions:north"),
        ("acme/regions:sud", "no config sud", "south, north", "acme/regions:south"),
        ("acme/regions:south", "no single training split", "a, b", "acme/regions:south:a"),
        ("acme/chats::dev", "no split dev", "train, validation, test", "acme/chats::train"),
    ],
)
def test_failure_names_the_cause(hub, name, what, why, fix):
    with pytest.raises(HubDataError, match=what) as caught:
        local_data(Path(name))
    assert why in caught.value.why
    assert fix in caught.value.fix
    assert not Path("ran").exists()


@pytest.mark.parametrize(
    "path", ["chats", "here/chats", "data/chats.jsonl", "a/b/c", "/a/b", "../a", "my data/a"]
)
def test_mistyped_path_is_not_looked_up(tmp_path, monkeypatch, path):
    monkeypatch.chdir(tmp_path)
    Path("here").mkdir()
    assert HubName.of(Path(path)) is None


def test_a_script_with_a_parquet_copy_names_the_copy(hub, monkeypatch):
    monkeypatch.setitem(REPOSITORIES, "acme/script", REPOSITORIES["acme/script"] | {"ga/train/0.parquet": ""})
    with pytest.raises(HubDataError) as raised:
        local_data(Path("acme/script:ga"))
    assert raised.value.fix.endswith("acme/script@refs/convert/parquet:ga")


def test_a_mistyped_config_lists_the_closest_of_many(hub, monkeypatch):
    names = [*(f"a{number}_Latn" for number in range(100)), "cym_Latn"]
    card = "".join(f"- {{config_name: {name}, data_files: a.jsonl}}\n" for name in names)
    files = {"README.md": f"---\nconfigs:\n{card}---\n", "a.jsonl": records("a")}
    monkeypatch.setitem(REPOSITORIES, "acme/web", files)
    with pytest.raises(HubDataError) as raised:
        local_data(Path("acme/web:cym"))
    assert raised.value.why.startswith("of its 101 configs, the closest are cym_Latn, ")
