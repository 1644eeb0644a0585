"""A mock Hugging Face hub on loopback with a few data sets, for the real datasets and huggingface_hub libraries."""

import contextlib
import json
import re
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import PurePosixPath
from urllib.parse import unquote, urlsplit

from blake3 import blake3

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


def tree(listing, folder, is_recursive):
    folders = sorted({str(parent) for file in listing for parent in PurePosixPath(file["path"]).parents[:-1]})
    entries = [*({"type": "directory", "path": path, "oid": COMMIT} for path in folders), *listing]
    depth = None if is_recursive else 1
    return [each for each in entries if PurePosixPath(folder) in PurePosixPath(each["path"]).parents[:depth]]


class Server(ThreadingHTTPServer):
    request_queue_size = 128

    def cdn_failure(self):
        """Ranges are redirected to a CDN. Tests replace this to return the status with which it fails."""


class Handler(BaseHTTPRequestHandler):
    def log_message(self, *_):
        """Suppress request logging."""

    def do_GET(self):
        if "/cdn/" not in self.path:
            self.server.requests.append(self.path)
        _, owner, name, *rest = unquote(urlsplit(self.path).path).removeprefix("/api").strip("/").split("/")
        files = REPOSITORIES.get(f"{owner}/{name}")
        if files is None:
            return self.answer(
                *{"gated": (403, "GatedRepo"), "down": (503, ""), "busy": (429, "")}.get(
                    name, (401, "RepoNotFound")
                )
            )
        listing = [{"type": "file", "path": path, "size": len(files[path]), "oid": COMMIT} for path in files]
        siblings = [{"rfilename": path} for path in files]
        if not rest or rest[0] == "revision":
            return self.answer(
                200, body=json.dumps({"id": f"{owner}/{name}", "sha": COMMIT, "siblings": siblings})
            )
        if rest[0] == "paths-info":
            asked = unquote(self.rfile.read(int(self.headers["Content-Length"])).decode())
            return self.answer(200, body=json.dumps([file for file in listing if file["path"] in asked]))
        path = "/".join(rest[2:])
        if rest[0] == "tree" and (entries := tree(listing, path, "recursive=true" in self.path.lower())):
            return self.answer(200, body=json.dumps(entries))
        if rest[0] == "resolve" and path in files:
            if self.command == "GET" and "Range" in self.headers:
                return self.answer(302, location=self.path.replace("/resolve/", "/cdn/", 1))
            return self.send_file(path, files[path])
        if rest[0] == "cdn":
            status = self.server.cdn_failure()
            return self.answer(status) if status else self.send_file(path, files[path])
        return self.answer(404, "EntryNotFound")

    do_HEAD = do_POST = do_GET

    def send_file(self, path, content):
        asked = re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers.get("Range", ""))
        body = content[int(asked[1]) : int(asked[2]) + 1] if asked else content
        if self.command == "GET":
            self.server.downloads.append((self.headers.get("Authorization", ""), len(body)))
            self.server.ranges.append((path, int(asked[1]) if asked else 0, len(body)))
        self.answer(206 if asked else 200, body=body)

    def answer(self, status, code="", body="", location=""):
        body = body.encode() if isinstance(body, str) else body
        self.send_response(status)
        headers = {"X-Error-Code": code, "X-Repo-Commit": COMMIT, "Content-Length": len(body)}
        for key, value in (headers | {"ETag": blake3(body).hexdigest()[:40], "Location": location}).items():
            if value != "":
                self.send_header(key, str(value))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)


@contextlib.contextmanager
def open_dataset_hub(tmp_path, monkeypatch):
    import datasets
    from huggingface_hub import constants

    server = Server(("127.0.0.1", 0), Handler)
    server.requests, server.downloads, server.ranges = [], [], []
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
    try:
        yield server
    finally:
        server.shutdown()
        thread.join()
        server.server_close()
