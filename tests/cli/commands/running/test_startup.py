"""Commands that run while a node is starting and has no control socket yet."""

import contextlib
import json
import os
import socket
import threading

import pytest

from gossamer.cli.exit_codes import ExitCode
from gossamer.node.home.startup_marker import StartupInfo, StartupMarker, remove_startup_marker
from tests.cli import fake_node

STARTING = StartupInfo(pid=0, name="laptop", doing="loading the model", began_unix_s=0.0)


@pytest.fixture
def note(home):
    home.create()
    with contextlib.closing(StartupMarker(home)) as note:
        note.write(STARTING)
        yield note


def test_status_reports_startup_progress(gossamer, note):
    shown = gossamer("status")
    assert shown.code == ExitCode.OK
    assert "starting: loading the model" in shown.out
    assert json.loads(gossamer("status", "--json").out)["phase"] == "starting"


def test_status_survives_the_closing_of_the_temporary_socket(gossamer, home, note):
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(os.fspath(home.control_socket))
        listener.settimeout(60)
        listener.listen()
        closing = threading.Thread(target=lambda: listener.accept()[0].close())
        closing.start()
        shown = gossamer("status")
        closing.join()
    assert shown.code == ExitCode.OK
    assert "starting: loading the model" in shown.out


def test_marker_of_a_killed_process_is_ignored(gossamer, home, note):
    file = home.state_folder / "starting.json"
    content = file.read_bytes()
    note.close()
    file.write_bytes(content)
    assert gossamer("status").code == gossamer("invite").code == 4


def test_other_commands_wait_until_the_node_listens(gossamer, home, note, monkeypatch):
    waiting, done = threading.Event(), threading.Event()
    monkeypatch.setattr("gossamer.cli.unresponsive.ACTIVITY.set", lambda *_: waiting.set())

    def listen_later():
        waiting.wait(60)
        with fake_node.running(home):
            remove_startup_marker(home)
            done.wait(60)

    thread = threading.Thread(target=listen_later)
    thread.start()
    try:
        assert gossamer("peers").code == ExitCode.OK
        assert waiting.is_set()
    finally:
        done.set()
        thread.join()


@pytest.mark.parametrize("command", [(), ("run",), ("merge",), ("testnet", "up")])
def test_help_shows_no_type_after_a_flag(gossamer, command):
    assert "bool" not in gossamer(*command, "--help").out.lower()
