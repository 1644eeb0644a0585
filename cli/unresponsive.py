"""Handle a node that does not respond: wait if it is starting, or report the process that holds the home."""

import contextlib
import os
import threading
import time
from collections.abc import Callable, Iterator

from msgspec.structs import replace

from gossamer.cli.common import CommandContext
from gossamer.common.system import shell
from gossamer.node.daemon.control.socket import ControlError, NoDaemon, ask
from gossamer.node.daemon.monitoring.activity import ACTIVITY
from gossamer.node.home.folder import Home
from gossamer.node.home.startup_marker import read_startup_marker
from gossamer.node.status import EMPTY_STATUS, NodeStatus

START_WAIT_S = 1800.0
"""Long, because the first node of a run opens its control socket only after downloading the model."""
POLL_S = 0.25
WAITING = "waiting for the node to start"


def retry_while_starting[T](common: CommandContext, request: Callable[[], T]) -> T:
    """Return the result of ``request``, retrying while this home's node is still starting."""
    pause = threading.Event()
    with contextlib.ExitStack() as stack:
        for attempt in range(round(START_WAIT_S / POLL_S)):
            marker = read_startup_marker(common.home)
            # ``join`` asks for swarms before it starts its node, and must not wait for itself.
            if marker is None or marker.pid == os.getpid():
                break
            try:
                return request()
            except NoDaemon:
                doing = marker.doing
            except ControlError as error:
                # While the model is looked up, a temporary socket answers and then closes.
                if error.code not in ("NoDaemon", "Gone"):
                    raise
                doing = error.why if error.code == "NoDaemon" else marker.doing
            if attempt == 0:
                stack.enter_context(common.activity(WAITING))
            ACTIVITY.set(WAITING, f"{WAITING}: {doing}")
            pause.wait(POLL_S)
    return request()


async def status_of(home: Home, *, timeout_s: float = 30.0) -> NodeStatus:
    """Return the status of the node in ``home``, even if it is still starting. Raises NoDaemon or ControlError."""
    # Read the startup marker first: a node removes it only after opening its control socket.
    marker = read_startup_marker(home)
    with explain_unresponsive(home):
        try:
            return await ask(home.control_socket, "status", result_type=NodeStatus, timeout_s=timeout_s)
        except NoDaemon:
            if marker is None:
                raise
        except ControlError as error:
            if marker is None or error.code != "Gone":  # The temporary socket of a starting node has closed.
                raise
    return replace(
        EMPTY_STATUS,
        peer=marker.peer,
        name=marker.name,
        pid=marker.pid,
        uptime_s=max(0.0, time.time() - marker.began_unix_s),  # noqa: TID251 - two processes share no other clock
        run_name=marker.run_name,
        phase="starting",
        doing=marker.doing,
    )


@contextlib.contextmanager
def explain_unresponsive(home: Home) -> Iterator[None]:
    """If a request fails while a process holds ``home``, add that process's id to the error."""
    try:
        yield
    except ControlError as error:
        # Suggest kill, because ``gossamer stop`` needs the same unresponsive socket.
        holder = home.lock_holder() if error.code == "Timeout" else None
        if holder is None:
            raise
        fix = ["wait and check its log", f"or kill it without a checkpoint: {shell.kill(holder)}"]
        raise ControlError(error.code, error.what, why=error.why, fix=fix) from error
    except NoDaemon as error:
        holder = home.lock_holder()
        if holder is None:
            raise
        raise NoDaemon(
            f"the node in this home (process {holder}) is not responding",
            why="it is starting or stopping",
            fix=["try again in a minute", f"or stop it with a checkpoint: {shell.stop(holder)}"],
        ) from error
