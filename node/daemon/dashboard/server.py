"""The dashboard's HTTP server. Only the node's own user, in a browser on this machine, can read it.

It listens on loopback only. Every path starts with a secret key that is available only through the control
socket, which keeps out other local users and other web sites. As a second defence against web sites, it
checks ``Host`` (DNS rebinding) and ``Origin`` (cross-site scripts).

The key outlives the process and is part of every link to the page, so the controls, the chat and the held-out examples
need more: a POST with a token that is new in every process, over a connection of the node's own user.
"""

import secrets
import zlib
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from importlib.resources import files
from types import MappingProxyType
from typing import Any

import h11
import msgspec
import structlog
import trio

from gossamer.common.errors import GossamerError
from gossamer.node.daemon.control.socket import Streamed
from gossamer.node.daemon.dashboard.access import has_token, is_from_own_user, is_same_origin
from gossamer.node.daemon.dashboard.live import Dashboard, DashboardSource
from gossamer.node.daemon.monitoring.http_server import BACKLOG, Endpoints, HttpReply, SendBytes, serve_http

HOST = "127.0.0.1"
SPARE_PORTS = range(24180, 25180)
TYPES = {"html": "text/html", "css": "text/css", "js": "text/javascript", "svg": "image/svg+xml"}
HEADERS = (
    (
        "Content-Security-Policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
        "base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'",
    ),
    ("X-Frame-Options", "DENY"),
    ("X-Content-Type-Options", "nosniff"),
    ("Referrer-Policy", "no-referrer"),
    ("Cross-Origin-Resource-Policy", "same-origin"),
    ("Cross-Origin-Opener-Policy", "same-origin"),
    ("Cache-Control", "no-store"),
)
FILES = {file.name: file for file in files("gossamer.node.daemon.dashboard").joinpath("static").iterdir()}

Actions = Mapping[str, Callable[[bytes], Awaitable[object]]]
"""What the page may do with the token, by name.

Each takes the request's body, and returns an answer for JSON or raises GossamerError. The parts of a Streamed answer
are sent as lines of JSON.
"""

log = structlog.get_logger()


async def serve_dashboard(
    source: DashboardSource,
    *,
    port: int,
    key: str,
    token: str = "",
    actions: Actions = MappingProxyType({}),
    adapt_commands: Callable[[str], str] = str,
    task_status: Any = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve the dashboard until cancelled, and pass its URL to ``task_status.started``.

    With ``actions``, the URL's fragment holds the ``token`` for them, by default a new one.
    If ``port`` is in use, another is chosen, and the same one for the same ``key``, so that open pages find it again.
    If listening fails, the URL is empty and the node keeps running.
    """
    listener = await _listen(
        [port, SPARE_PORTS[zlib.crc32(key.encode()) % len(SPARE_PORTS)], 0] if port else [0]
    )
    if listener is None:
        task_status.started("")
        return
    async with listener, trio.open_nursery() as nursery:
        token = token or new_token()
        dashboard = Dashboard(source, adapt_commands, token.partition("-")[0])
        nursery.start_soon(dashboard.run)
        site = Site(key, token, dashboard, actions, adapt_commands)
        nursery.start_soon(partial(serve_http, listener, site.answer, served="dashboard"))
        fragment = f"#token={site.token}" if actions else ""
        task_status.started(f"http://{HOST}:{listener.socket.getsockname()[1]}/{key}/{fragment}")


def new_token() -> str:
    """A page checks by its beginning whether it is still valid."""
    return f"{secrets.token_hex(4)}-{secrets.token_hex(16)}"


async def _listen(ports: list[int]) -> trio.SocketListener | None:
    for candidate in ports:
        try:
            (listener,) = await trio.open_tcp_listeners(candidate, host=HOST, backlog=BACKLOG)
            return listener
        except OSError as error:
            problem = error.strerror
    log.warning("cannot serve the dashboard", problem=problem)
    return None


class Site:
    def __init__(
        self,
        key: str,
        token: str,
        dashboard: Dashboard,
        actions: Actions,
        adapt_commands: Callable[[str], str],
    ) -> None:
        self.token = token
        self._adapt_commands = adapt_commands
        self._actions = {name.encode(): action for name, action in actions.items()}
        self._key = key.encode()
        self._dashboard = dashboard

    async def answer(self, request: h11.Request, body: bytes, endpoints: Endpoints) -> HttpReply:
        if request.method not in (b"GET", b"POST"):
            return _refusal(405, "")
        if not is_same_origin(request):
            return _refusal(403, "the dashboard is available only on this machine: gossamer dashboard")
        key, _, name = request.target.removeprefix(b"/").partition(b"/")
        if not secrets.compare_digest(key, self._key):
            return _refusal(404, "wrong dashboard URL; to get the right one, run: gossamer dashboard")
        if (request.method == b"POST") != (name in self._actions):
            return _refusal(405, "")
        if name in self._actions:
            return await self._act(name, request, body, endpoints)
        if name == b"events":
            return self._events()
        file = FILES.get(name.decode(errors="replace") or "index.html")
        if file is None:
            return _refusal(404, "not found")
        return _reply(200, TYPES[file.name.partition(".")[2]], file.read_bytes())

    async def _act(self, name: bytes, request: h11.Request, body: bytes, endpoints: Endpoints) -> HttpReply:
        if not has_token(request, self.token):
            text = "This page's permission has expired. To renew it, run: gossamer dashboard"
            return _refusal(403, self._adapt_commands(text))
        if not await trio.to_thread.run_sync(is_from_own_user, endpoints):
            command = self._adapt_commands(f"gossamer {name.decode().partition('-')[0]}")
            return _refusal(403, f"This browser does not run as the node's user. Instead, run: {command}")
        try:
            answer = await self._actions[name](body)
        except GossamerError as error:
            return _refusal(409, self._adapt_commands(error_text(error)))
        if isinstance(answer, Streamed):
            headers = (("Content-Type", "application/x-ndjson"), *HEADERS)
            return HttpReply(200, headers=headers, stream=partial(_send_lines, answer))
        return _reply(200, "application/json", msgspec.json.encode({} if answer is None else answer))

    def _events(self) -> HttpReply:
        events = self._dashboard.open_window()
        if events is None:
            return _refusal(503, "the dashboard is open in too many windows")
        return HttpReply(
            200,
            headers=(("Content-Type", "text/event-stream"), *HEADERS),
            stream=partial(_send_events, events),
        )


def error_text(error: GossamerError) -> str:
    return "; ".join(filter(None, (error.what, error.why, error.fix)))


async def _send_events(events: trio.MemoryReceiveChannel[bytes], send: SendBytes) -> None:
    with events:
        async for event in events:
            await send(event)


async def _send_lines(answer: Streamed, send: SendBytes) -> None:
    await answer.run(lambda part: send(msgspec.json.encode(part) + b"\n"))


def _refusal(status: int, text: str) -> HttpReply:
    return _reply(status, "text/plain", text.encode() + b"\n")


def _reply(status: int, kind: str, body: bytes) -> HttpReply:
    return HttpReply(status, body, (("Content-Type", f"{kind}; charset=utf-8"), *HEADERS))
