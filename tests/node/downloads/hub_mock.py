"""A mock Hugging Face hub on loopback for huggingface_hub, with one model and injectable faults."""

import contextlib
import hashlib
import json
import re
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from blake3 import blake3

NAME = "acme/tiny"
COMMIT = "ab" * 20


class HubMock:
    """Serves the files in ``folder`` as ``NAME`` at ``COMMIT``."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.status = 200
        """If not 200, every request fails with this status and with ``code`` as the error code."""
        self.code = ""
        self.failing = "/"
        """Only requests whose path contains this text fail with ``status``."""
        self.reason = ""
        """The error message."""
        self.missing: set[str] = set()
        """Files that are listed but return 404."""
        self.silent = False
        """If True, connections are accepted but never answered."""
        self.bytes_left: int | None = None
        """After this many bytes of weight files, every connection is cut off."""
        self.stalls = 0
        """This many further downloads are answered only when the hub closes."""
        self.ranges: list[tuple[int, int]] = []
        self.downloaded_weights = False
        """True once a whole weight file has been requested."""
        self.requests: list[str] = []
        self.released = threading.Event()


@contextlib.contextmanager
def open_hub(folder: Path, cache: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[HubMock]:
    """Run a mock hub and point huggingface_hub at it, with ``cache`` as the download cache."""
    from huggingface_hub import constants

    hub = HubMock(folder)
    server = ThreadingHTTPServer(("127.0.0.1", 0), _handler_of(hub))
    server.daemon_threads = True
    endpoint = f"http://127.0.0.1:{server.server_address[1]}"
    monkeypatch.setattr(constants, "ENDPOINT", endpoint)
    monkeypatch.setattr(
        constants, "HUGGINGFACE_CO_URL_TEMPLATE", endpoint + "/{repo_id}/resolve/{revision}/{filename}"
    )
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(cache))
    monkeypatch.setattr(constants, "HF_HUB_ETAG_TIMEOUT", 1)
    monkeypatch.setattr(constants, "HF_HUB_DOWNLOAD_TIMEOUT", 1)
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    monkeypatch.setattr(constants, "HF_HUB_DISABLE_XET", False)
    monkeypatch.setattr("gossamer.node.downloads.resumable.sleep", lambda _: None)
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.02})
    thread.start()
    try:
        yield hub
    finally:
        hub.released.set()
        server.shutdown()
        thread.join()
        server.server_close()


def _handler_of(hub: HubMock) -> type[BaseHTTPRequestHandler]:
    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def log_message(self, *_: object) -> None:
            """Suppress request logging."""

        def do_HEAD(self) -> None:
            self.do_GET()

        def do_GET(self) -> None:
            hub.requests.append(f"{self.command} {self.path}")
            if hub.silent:
                hub.released.wait()
                self.close_connection = True
            elif hub.status != 200 and hub.failing in self.path:
                self._answer(hub.status, b"", {"X-Error-Code": hub.code, "X-Error-Message": hub.reason})
            elif self.path.startswith(f"/api/models/{NAME}"):
                files = [{"rfilename": file.name} for file in sorted(hub.folder.iterdir())]
                self._answer(200, json.dumps({"id": NAME, "sha": COMMIT, "siblings": files}).encode())
            elif (
                file := hub.folder / self.path.rpartition("/")[2]
            ).is_file() and file.name not in hub.missing:
                self._send_file(file.read_bytes())
            else:
                self._answer(404, b"", {"X-Error-Code": "EntryNotFound"})

        def _send_file(self, data: bytes) -> None:
            headers = {"X-Repo-Commit": COMMIT, "ETag": f'"{blake3(data).hexdigest()[:40]}"'}
            is_weights = self.path.endswith(".safetensors")
            if is_weights:
                headers["ETag"] = f'"{hashlib.sha256(data).hexdigest()}"'
                headers |= {
                    "X-Xet-Hash": "cd" * 32,
                    "X-Xet-Refresh-Route": f"http://{self.headers['Host']}/xet",
                }
            asked = re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("Range", ""))
            start, stop = (int(asked[1]), int(asked[2] or len(data) - 1) + 1) if asked else (0, len(data))
            if self.command == "GET":
                hub.ranges.append((start, stop))
                hub.downloaded_weights |= is_weights and stop - start == len(data)
                if hub.stalls:
                    hub.stalls -= 1
                    hub.released.wait()
            if asked is None:
                self._answer(200, data, headers)
            else:
                headers["Content-Range"] = f"bytes {start}-{stop - 1}/{len(data)}"
                self._answer(206, data[start:stop], headers)

        def _answer(self, status: int, body: bytes, headers: dict[str, str] | None = None) -> None:
            self.send_response(status)
            for name, value in (headers or {}).items():
                self.send_header(name, value)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            if self.command == "HEAD":
                return
            if hub.bytes_left is not None and self.path.endswith(".safetensors"):
                body, hub.bytes_left = body[: hub.bytes_left], max(0, hub.bytes_left - len(body))
                self.close_connection = True
            with contextlib.suppress(ConnectionError):
                self.wfile.write(body)

    return Handler
