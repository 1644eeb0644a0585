import contextlib
import logging
import os
import signal

import pytest

from gossamer.loop.errors import log
from gossamer.node.daemon.control.socket import NoDaemon, call
from gossamer.node.home.folder import Home


@pytest.fixture
def homes(tmp_path):
    folders = [tmp_path / "ada", tmp_path / "bo"]
    yield folders
    for folder in folders:
        with contextlib.suppress(NoDaemon):
            os.kill(call(Home.at(folder).control_socket, "status")["pid"], signal.SIGKILL)


@pytest.fixture
def warnings():
    seen, handler = [], logging.Handler(logging.WARNING)
    handler.emit = lambda record: seen.append(record.getMessage())
    log.addHandler(handler)
    yield seen
    log.removeHandler(handler)
