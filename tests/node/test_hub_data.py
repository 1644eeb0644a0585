"""Data sets by name, downloaded by the real datasets library from a mock hub on loopback."""

from __future__ import annotations

import json
import shutil
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import unquote, urlsplit

import pytest
from blake3 import blake3

from gossamer.cli.inputs.data_files import inspect_data
from gossamer.node.home.config import format_bytes
from gossamer.node.hub_data import HubDataError, HubName, local_data
from gossamer.training.data.corpus import Corpus

COMMIT = "cd" * 20
CARD = """---
configs:
- {config_name: north, data_files: [{split: train, path: north.jsonl}]}
- {config_name: south, data_files: [{split: a, path: north.jsonl}, {split: b, path: south.jsonl}]}
---
"""


def records(word):
    rows = ({"question": f"{word} {number}?", "answer": "Yes.", "id": number} for number in range(20))
    return "".join(json.dumps(row) + "\n" for row in rows)


REPOSITORIES = {
    "acme/chats": {f"{split}.jsonl": records(split) for split in ("train", "validation", "test")},
    "acme/regions": {"README.md": CARD, "north.jsonl": records("north"), "south.jsonl": records("south")},
    "acme/script": {"script.py": "open('ran', 'w')"},
}


class Handler(BaseHTTPRequestHandler):
    def log_message(self, *_):
        """Suppress request logging."""

    def do_GET(self):
        self.server.requests.append(self.path)
        _, owner, name, *rest = unquote(urlsplit(self.path).path).removeprefix("/api").strip("/").split("/")
        files = REPOSITORIES.get(f"{owner}/{name}")
        if files is None:
            return self.answer(
                *{"gated": (403, "GatedRepo"), "down": (503, "")}.get(name, (401, "RepoNotFound"))
            )
        listing = [{"type": "file", "path": path, "size": len(files[path]), "oid": COMMIT} for path in files]
        if not rest or rest[0] == "revision":
            return self.answer(200, body=json.dumps({"id": f"{owner}/{name}", "sha": COMMIT}))
        if rest[0] == "paths-info":
            asked = unquote(self.rfile.read(int(self.headers["Content-Length"])).decode())
            return self.answer(200, body=json.dumps([file for file in listing if file["path"] in asked]))
        if rest[0] == "tree" and len(rest) == 2:
            return self.answer(200, body=json.dumps(listing))
        if rest[0] == "resolve" and rest[-1] in files:
            return self.answer(200, body=files[rest[-1]])
        return self.answer(404, "EntryNotFound")

    do_HEAD = do_POST = do_GET

    def answer(self, status, code="", body=""):
        self.send_response(status)
        headers = {"X-Error-Code": code, "X-Repo-Commit": COMMIT, "Content-Length": len(body)}
        for key, value in (headers | {"ETag": blake3(body.encode()).hexdigest()[:40]}).items():
            self.send_header(key, str(value))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body.encode())


@pytest.fixture
def hub(tmp_path, monkeypatch):
    import datasets
    from huggingface_hub import constants

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    server.requests = []
    endpoint, home = f"http://127.0.0.1:{server.server_address[1]}", tmp_path / "hf"
    for module, values in {
        constants: {
            "ENDPOINT": endpoint,
            "HUGGINGFACE_CO_URL_TEMPLATE": endpoint + "/{repo_id}/resolve/{revision}/{filename}",
            "HF_HOME": str(home),
            "HF_HUB_CACHE": str(home / "hub"),
            "HF_HUB_DISABLE_IMPLICIT_TOKEN": True,
            "HF_HUB_DISABLE_TELEMETRY": True,
        },
        datasets.config: {
            "HF_ENDPOINT": endpoint,
            "HF_DATASETS_CACHE": home / "datasets",
            "DOWNLOADED_DATASETS_PATH": home / "downloads",
        },
    }.items():
        for name, value in (values | {"HF_HUB_OFFLINE": False}).items():
            monkeypatch.setattr(module, name, value)
    monkeypatch.chdir(tmp_path)
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.02})
    thread.start()
    yield server
    server.shutdown()
    thread.join()
    server.server_close()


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
    with pytest.raises(HubDataError, match="not enough disk space"):
        local_data(Path("acme/chats"))
    assert not [path for path in hub.requests if "/resolve/" in path and path.endswith(".jsonl")]


@pytest.mark.parametrize(
    ("name", "what", "why", "fix"),
    [
        ("texts/mine", "texts/mine does not exist in", "has no such data set", "check the path"),
        ("acme/down", "acme/down does not exist in", "not responding", "check the path"),
        ("hf:acme/down", "cannot download", "not responding", "try again"),
        ("acme/gated", "cannot download", "accept its terms", "hf auth login"),
        ("acme/script", "cannot download", "never run", "@refs/convert/parquet"),
        ("acme/regions", "cannot download", "'north', 'south'", "acme/regions:CONFIG"),
        ("acme/regions:west", "cannot download", "'north', 'south'", "acme/regions:CONFIG"),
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
