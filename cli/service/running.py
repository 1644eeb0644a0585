"""The node that runs in a home, and the commands with which a service starts one."""

import sys
import time
from collections.abc import Mapping
from pathlib import Path

from gossamer.cli.common import CommandContext
from gossamer.cli.service.home import ServiceError
from gossamer.common.processes import module_command
from gossamer.installer.installation import COMMAND, RESTARTER, Installation
from gossamer.node.home.folder import Home
from gossamer.node.status import NodeStatus

POLL_S = 1.0
RESTART_S_MAX = 360.0
"""A service pauses for up to five minutes before it starts a node again."""
RESTARTER_VARIABLE = "RESTARTED_BY_GOSSAMER"
_MODULES = {COMMAND: "gossamer", RESTARTER: "gossamer.cli.service.restarter"}


def lasting_command(name: str = COMMAND) -> list[str]:
    """Return a command that starts whichever version is installed at that time."""
    if (installation := Installation.of_this_program()) is None:
        return module_command(_MODULES[name])
    if sys.platform == "win32":  # The environment's own Python is removed two updates later.
        return [
            str(Path(sys.base_prefix, "python.exe")),
            "-I",
            str(installation.root / "start.py"),
            _MODULES[name],
        ]
    return [str(installation.command(name))]


def is_service(environment: Mapping[str, str]) -> bool:
    """Return whether systemd, launchd or our restarter has started a process with this environment."""
    is_agent = environment.get("XPC_SERVICE_NAME", "").startswith("local.gossamer")
    return is_agent or "NOTIFY_SOCKET" in environment or RESTARTER_VARIABLE in environment


def node_in(home: Home) -> NodeStatus | None:
    """Return None if no node answers, also if one is just opening or closing its socket."""
    import trio

    from gossamer.cli.unresponsive import status_of
    from gossamer.node.daemon.control.socket import ControlError, NoDaemon

    try:
        return trio.run(status_of, home)
    except NoDaemon:
        return None
    except ControlError as error:
        if error.code not in ("NoDaemon", "Gone"):
            raise
        return None


def await_node(common: CommandContext) -> NodeStatus:
    """Wait until the service has started a node. Raises ServiceError."""
    with common.activity("waiting for the service to start the node"):
        for _ in range(round(RESTART_S_MAX / POLL_S)):
            if (status := node_in(common.home)) is not None and status.run_id:
                return status
            time.sleep(POLL_S)
    raise ServiceError(
        "the service has not started the node",
        fix=["see why: gossamer service status", "or start it here: gossamer run"],
    )
