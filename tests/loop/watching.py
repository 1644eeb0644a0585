"""Runs programs, and reads and waits for the status of a training loop's node."""

import subprocess
import sys
import time

from gossamer.common.processes import module_environment
from gossamer.node.daemon.control.socket import call
from gossamer.node.home.folder import Home

LOOPBACK = {"listen": "/ip4/127.0.0.1/tcp/0", "lan": False, "upnp": False, "dashboard_port": 0}
WAIT_S = 120


def run_program(folder, code, *arguments):
    """Run ``code`` from a file, because ``python -c`` is never forked."""
    (file := folder / "program.py").write_text(code)
    command = [sys.executable, file, *arguments]
    return subprocess.run(command, env=module_environment(), capture_output=True, text=True)


def status(home):
    return call(Home.at(home).control_socket, "status")


def wait_until(condition):
    deadline_s = time.perf_counter() + WAIT_S
    while not condition():
        assert time.perf_counter() < deadline_s
        time.sleep(0.05)
