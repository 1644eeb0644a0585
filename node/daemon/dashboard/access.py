"""Decides who may read the dashboard, and who may use its controls."""

import os
import secrets
import socket
import sys
from collections.abc import Iterable
from pathlib import Path

import h11

from gossamer.node.daemon.monitoring.http_server import Endpoints

NAMES = (b"127.0.0.1", b"localhost", b"[::1]")
"""Accepted host names. Any port is accepted, because SSH may forward the dashboard to a different one."""
SOCKET_TABLES = (Path("/proc/net/tcp"), Path("/proc/net/tcp6"))
ESTABLISHED = "01"


def is_same_origin(request: h11.Request) -> bool:
    """Return whether ``Host`` is a loopback name and ``Origin``, if present, matches it."""
    headers = dict(request.headers)
    host = headers.get(b"host", b"")
    name = host if host.endswith(b"]") else host.rpartition(b":")[0] or host
    return name in NAMES and headers.get(b"origin", b"http://" + host) == b"http://" + host


def has_token(request: h11.Request, token: str) -> bool:
    """Browsers never add this header by themselves, and do not let another site's script set it."""
    return secrets.compare_digest(
        dict(request.headers).get(b"authorization", b""), f"Bearer {token}".encode()
    )


def is_from_own_user(endpoints: Endpoints) -> bool:
    """Return whether the client runs as this process's user, or as root. It may block.

    Only Linux needs this: there, every user can read the token on the command line that has opened the browser.
    """
    if sys.platform != "linux":
        return True
    rows = (row for table in SOCKET_TABLES if table.exists() for row in table.read_text("ascii").splitlines())
    try:
        return client_user(rows, endpoints) in (os.geteuid(), 0)
    except OSError:
        return False


def client_user(rows: Iterable[str], endpoints: Endpoints) -> int | None:
    """Return the user id of the client's socket. A closed socket appears as root's, so it does not count."""
    client, server = (
        f"{int.from_bytes(socket.inet_aton(host), sys.byteorder):08X}:{port:04X}" for host, port in endpoints
    )
    for _, local, remote, state, _, _, _, user, *_ in map(str.split, rows):
        # An IPv6 socket shows an IPv4 address after a prefix.
        if state == ESTABLISHED and _unmapped(local) == client and _unmapped(remote) == server:
            return int(user)
    return None


def _unmapped(address: str) -> str:
    return address.removeprefix("0" * 16 + ("FFFF0000" if sys.byteorder == "little" else "0000FFFF"))
