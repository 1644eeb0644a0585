"""Starts a real node and waits for its status."""

import contextlib
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import trio

from gossamer.cli.exit_codes import ExitCode
from gossamer.common.errors import GossamerError
from gossamer.node.daemon.control.socket import ask
from gossamer.node.home.folder import Home
from gossamer.node.status import NodeStatus
from tests.process.swarm import WAIT_S_MAX, gossamer


@contextlib.contextmanager
def running(home: Home, *arguments: str | Path, **settings: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run ``gossamer run`` in ``home`` as a service manager would, and kill it when the block ends."""
    environment = {key: value for key, value in os.environ.items() if not key.startswith("GOSSAMER_")}
    process = subprocess.Popen(
        [sys.executable, "-P", "-m", "gossamer", "run", "--home", home.data_folder, *arguments],
        env=environment | {"OMP_NUM_THREADS": "1", "GOSSAMER_THREADS": "1"} | settings,
        stderr=subprocess.DEVNULL,
    )
    try:
        yield process
    finally:
        process.kill()
        process.wait()


async def status_when(home: Home, condition: Callable[[NodeStatus], object]) -> NodeStatus:
    """Return the node's status once it responds and ``condition`` holds."""
    with trio.fail_after(WAIT_S_MAX):
        while True:
            with contextlib.suppress(GossamerError):
                status = await ask(home.control_socket, "status", result_type=NodeStatus)
                if condition(status):
                    return status
            await trio.sleep(0.1)


def home_with_key(folder: Path, key: Path | None = None) -> Home:
    """Create a home, optionally with a copy of ``key`` as its identity."""
    assert gossamer("init", "--home", folder).returncode == ExitCode.OK
    home = Home.at(folder)
    if key is not None:
        shutil.copy(key, home.identity_file)
    return home
