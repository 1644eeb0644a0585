"""Reports progress, readiness and watchdog pings to systemd (sd_notify(3)). Does nothing without a service manager.

The watchdog shows only that the event loop is running. It does not check training progress, because it would
then kill nodes that are waiting for a merge.
"""

import contextlib
import socket
from collections.abc import Callable, Mapping

import trio

from gossamer.common.system.sockets import UNIX_FAMILY

NOTIFY_EVERY_S = 5.0
STATUS_CHARS_MAX = 200


class ServiceManager:
    def __init__(self, environ: Mapping[str, str], *, pid: int) -> None:
        """A watchdog meant for a process other than ``pid`` is ignored."""
        path = environ.get("NOTIFY_SOCKET", "")
        self._address = "\0" + path[1:] if path.startswith("@") else path if path.startswith("/") else ""
        watched = environ.get("WATCHDOG_PID", str(pid)) == str(pid)
        interval = environ.get("WATCHDOG_USEC", "")
        self._watchdog_s = int(interval) / 1e6 if watched and interval.isdecimal() and int(interval) else None

    def report_starting(self, status: str, *, timeout_s: int) -> None:
        """Ask the manager to wait ``timeout_s`` from now for the next report."""
        if self._address:
            self._notify(f"EXTEND_TIMEOUT_USEC={timeout_s * 10**6}", _status_line(status))

    async def run(self, status: Callable[[], str]) -> None:
        if not self._address:
            return
        self._notify(
            "READY=1", *([f"WATCHDOG_USEC={self._watchdog_s * 1e6:.0f}"] if self._watchdog_s else [])
        )
        # systemd recommends pinging at half the watchdog interval.
        pause_s = min(NOTIFY_EVERY_S, self._watchdog_s / 2 if self._watchdog_s else NOTIFY_EVERY_S)
        while True:
            self._notify("WATCHDOG=1", _status_line(status()))
            await trio.sleep(pause_s)

    def _notify(self, *assignments: str) -> None:
        with (
            contextlib.suppress(OSError),  # A missing or stuck manager must not crash the node.
            socket.socket(UNIX_FAMILY, socket.SOCK_DGRAM) as sock,
        ):
            sock.setblocking(False)
            sock.sendto("\n".join(assignments).encode(errors="replace"), self._address)


def _status_line(text: str) -> str:
    return f"STATUS={' '.join(text.split())[:STATUS_CHARS_MAX]}"
