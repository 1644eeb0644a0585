"""Keeps the machine from sleeping while the node works. The screen may still turn off.

Every method ends with this process, even if it is killed. On Linux and macOS, the system's own tool holds the lock for
as long as ``cat`` reads from a pipe that only this process has open.
"""

import contextlib
import ctypes
import subprocess
import sys
from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol

import structlog
import trio

from gossamer.common.system.processes import DETACHED
from gossamer.node.status import NodeStatus

POLL_S = 5.0
EXIT_S = 1.0
LOGIND = ("systemd-inhibit", "--what=sleep", "--who=Gossamer", "--why=Training a model", "cat")
MACOS = ("caffeinate", "-i", "cat")
ES_CONTINUOUS, ES_SYSTEM_REQUIRED = 0x80000000, 0x00000001

log = structlog.get_logger()


class SleepLock(Protocol):
    def hold(self) -> None:
        """Take the lock, or check that it is still held. Raises OSError."""

    def release(self) -> None: ...


class CommandLock:
    """A lock that ``command`` holds until its standard input ends."""

    def __init__(self, command: Sequence[str]) -> None:
        self._command = command
        self._process: subprocess.Popen[bytes] | None = None

    def hold(self) -> None:
        if self._process is None:
            self._process = subprocess.Popen(  # noqa: S603
                self._command,
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                **DETACHED,  # Ctrl-C must not end it before the node's last merge.
            )
        elif self._process.poll() is not None:
            raise OSError(f"{self._command[0]} exited with code {self._process.returncode}")

    def release(self) -> None:
        process, self._process = self._process, None
        if process is not None:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.communicate(timeout=EXIT_S)
            process.kill()
            process.wait()


class WindowsLock:
    """``set_state`` is ``SetThreadExecutionState``, so both methods must be called on the same thread."""

    def __init__(self, set_state: Callable[[ctypes.c_uint32], int]) -> None:
        self._set_state = set_state

    def hold(self) -> None:
        if not self._set_state(ctypes.c_uint32(ES_CONTINUOUS | ES_SYSTEM_REQUIRED)):
            raise OSError("SetThreadExecutionState failed")

    def release(self) -> None:
        self._set_state(ctypes.c_uint32(ES_CONTINUOUS))


def system_lock() -> SleepLock:
    if sys.platform == "win32":
        return WindowsLock(ctypes.windll.kernel32.SetThreadExecutionState)
    return CommandLock(MACOS if sys.platform == "darwin" else LOGIND)


def may_sleep(status: NodeStatus, *, saves_battery: bool = False) -> bool:
    if saves_battery:
        return status.pause is None or status.pause.stage != "pausing"
    if status.is_keeper or (
        status.pause and (status.pause.cause in ("hours", "plan") or status.pause.yields_to == "gpu")
    ):
        return status.phase == "finished"  # Until then, it trains again later, or others rely on it.
    if status.pause is not None:
        return status.pause.stage == "paused"
    return status.phase in ("finished", "idle")


async def keep_awake(
    lock: SleepLock, get_status: Callable[[], Awaitable[NodeStatus]], saves_battery: Callable[[], bool]
) -> None:
    """Hold ``lock`` whenever the node has work to do. If that is impossible, say so and return."""
    try:
        while True:
            if may_sleep(await get_status(), saves_battery=saves_battery()):
                lock.release()
            else:
                lock.hold()
            await trio.sleep(POLL_S)
    except OSError as error:
        log.info(
            "cannot keep this machine awake; training stops whenever it sleeps",
            reason=str(error),
            brief=[("note", "cannot keep this machine awake; training stops whenever it sleeps")],
        )
    finally:
        lock.release()
