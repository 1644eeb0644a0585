"""The dashboard's HTTP server. Only the node's own user, in a browser on this machine, can read it.

It listens on loopback only. Every path starts with a secret key that is available only through the control
socket, which keeps out other local users and other web sites. As a second defence against web sites, it
checks ``Host`` (DNS rebinding) and ``Origin`` (cross-site scripts).
"""

from __future__ import annotations

import secrets
from functools import partial
from importlib.resources import files
from typing import Any

import h11
import structlog
import trio

from gossamer.node.daemon.dashboard.live import Dashboard, DashboardSource
from gossamer.node.daemon.monitoring.http_server import BACKLOG, HttpReply, serve_http

HOST = "127.0.0.1"
NAMES = (b"127.0.0.1", b"localhost", b"[::1]")
"""Accepted host names. Any port is accepted, because SSH may forward the dashboard to a different one."""
TYPES = {"html": "text/html", "css": "text/css", "js": "text/javascript", "svg": "image/svg+xml"}
HEADERS = (
    (
        "Content-Security-Policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
        "base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'",
    ),
    ("X-Content-Type-Options", "nosniff"),
    ("Referrer-Policy", "no-referrer"),
    ("Cross-Origin-Resource-Policy", "same-origin"),
    ("Cross-Origin-Opener-Policy", "same-origin"),
    ("Cache-Control", "no-store"),
)
FILES = {file.name: file for file in files("gossamer.node.daemon.dashboard").joinpath("static").iterdir()}

log = structlog.get_logger()


async def serve_dashboard(
    source: DashboardSource, *, port: int, key: str, task_status: Any = trio.TASK_STATUS_IGNORED
) -> None:
    """Serve the dashboard until cancelled, and pass its URL to ``task_status.started``.

    If ``port`` is in use, a free port is chosen. If listening fails, the URL is empty and the node keeps running.
    """
    listener = await _listen(port)
    if listener is None:
        task_status.started("")
        return
    async with listener, trio.open_nursery() as nursery:
        dashboard = Dashboard(source)
        nursery.start_soon(dashboard.run)
        nursery.start_soon(partial(serve_http, listener, Site(key, dashboard).answer, served="dashboard"))
        task_status.started(f"http://{HOST}:{listener.socket.getsockname()[1]}/{key}/")


async def _listen(port: int) -> trio.SocketListener | None:
    for candidate in (port, 0):
        try:
            (listener,) = await trio.open_tcp_listeners(candidate, host=HOST, backlog=BACKLOG)
            return listener
        except OSError as error:
            problem = error.strerror
    log.warning("cannot serve the dashboard", problem=problem)
    return None


class Site:
    def __init__(self, key: str, dashboard: Dashboard) -> None:
        self._key = key.encode()
        self._dashboard = dashboard

    async def answer(self, request: h11.Request) -> HttpReply:
        if request.method != b"GET":
            return _refusal(405, "")
        if not _is_same_origin(request):
            return _refusal(403, "the dashboard is available only on this machine: gossamer dashboard")
        key, _, name = request.target.removeprefix(b"/").partition(b"/")
        if not secrets.compare_digest(key, self._key):
            return _refusal(404, "wrong dashboard URL; to get the right one, run: gossamer dashboard")
        if name == b"events":
            return self._events()
        file = FILES.get(name.decode(errors="replace") or "index.html")
        if file is None:
            return _refusal(404, "not found")
        return _reply(200, TYPES[file.name.partition(".")[2]], file.read_bytes())

    def _events(self) -> HttpReply:
        events = self._dashboard.open_window()
        if events is None:
            return _refusal(503, "the dashboard is open in too many windows")
        return HttpReply(200, headers=(("Content-Type", "text/event-stream"), *HEADERS), events=events)


def _is_same_origin(request: h11.Request) -> bool:
    """Return whether ``Host`` is a loopback name and ``Origin``, if present, matches it."""
    headers = dict(request.headers)
    host = headers.get(b"host", b"")
    name = host if host.endswith(b"]") else host.rpartition(b":")[0] or host
    return name in NAMES and headers.get(b"origin", b"http://" + host) == b"http://" + host


def _refusal(status: int, text: str) -> HttpReply:
    return _reply(status, "text/plain", text.encode() + b"\n")


def _reply(status: int, kind: str, body: bytes) -> HttpReply:
    return HttpReply(status, body, (("Content-Type", f"{kind}; charset=utf-8"), *HEADERS))
