"""Log formats, peer id shortening and log rotation."""

import contextlib
import itertools
import json
import logging
import os
import pty
import signal
import sys
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import pytest
import structlog

from gossamer.cli.commands import hangups
from gossamer.node.daemon.monitoring.activity import ACTIVITY
from gossamer.node.daemon.monitoring.logs import LogSink, set_up_logging
from gossamer.node.home.config import ConfigError, NodeConfig
from gossamer.p2p.identity.keys import Identity

PEER = Identity.generate().peer


def test_json_keeps_everything(capsys: pytest.CaptureFixture[str]) -> None:
    set_up_logging(NodeConfig(log_format="json"))
    structlog.get_logger().info("peer up", peer=PEER, outbound=True)
    line = json.loads(capsys.readouterr().err)
    assert line.pop("ts").endswith("Z")
    assert line == {"event": "peer up", "level": "info", "peer": PEER, "outbound": True}


def test_only_marked_events_become_the_activity(capsys):
    set_up_logging(NodeConfig(log_format="json"))
    structlog.get_logger().info("model download", activity=True, files_left=2)
    structlog.get_logger().info("nothing to resume")
    assert ACTIVITY.text == "model download: files left 2"
    assert "activity" not in capsys.readouterr().err


def test_the_console_shortens_peer_ids(capsys: pytest.CaptureFixture[str]) -> None:
    set_up_logging(NodeConfig(log_format="console"))
    structlog.get_logger().warning("peer down", peer=PEER, others=[PEER], reason=f"dial of {PEER} failed")
    text = capsys.readouterr().err
    assert PEER not in text
    assert text.count(PEER[-8:]) == 3


@pytest.mark.parametrize("no_color", ["", "1"])
def test_no_color_turns_colours_off(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, no_color: str
) -> None:
    monkeypatch.setattr(LogSink, "isatty", lambda _: True)
    monkeypatch.setenv("NO_COLOR", no_color)
    set_up_logging(NodeConfig())
    structlog.get_logger().info("peer up")
    assert ("\x1b" in capsys.readouterr().err) == (not no_color)


def test_level_filters_events_and_library_warnings_are_logged(capsys: pytest.CaptureFixture[str]) -> None:
    set_up_logging(NodeConfig(log_format="json", log_level="warning"))
    structlog.get_logger().info("not worth a line")
    logging.getLogger("another.package").warning("disk is %s", "full")
    lines = [json.loads(line) for line in capsys.readouterr().err.splitlines()]
    assert [(line["event"], line["logger"]) for line in lines] == [("disk is full", "another.package")]


@pytest.mark.parametrize("log_format", ["json", "console"])
def test_exception_is_logged_with_traceback_but_without_variables(
    capsys: pytest.CaptureFixture[str], log_format: str
) -> None:
    set_up_logging(NodeConfig(log_format=log_format))

    def fail(secret: str) -> None:
        raise ValueError("too long" if len(secret) > 3 else "too short")

    try:
        fail(secret="".join(["open", "sesame"]))
    except ValueError:
        logging.getLogger("another.package").exception("the handler failed")
    text = capsys.readouterr().err
    for part in ("the handler failed", "Traceback (most recent call last)", "ValueError: too long"):
        assert part in text
    assert "opensesame" not in text


def test_rotated_file_is_reopened(tmp_path: Path) -> None:
    file = tmp_path / "node.log"
    sink = set_up_logging(NodeConfig(log_format="json", log_file=file))
    structlog.get_logger().info("before")
    file.rename(tmp_path / "node.log.1")
    sink.reopen()
    structlog.get_logger().info("after")
    assert json.loads((tmp_path / "node.log.1").read_text())["event"] == "before"
    assert json.loads(file.read_text())["event"] == "after"


def test_failed_reopen_is_reported_and_keeps_the_old_file(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "logs").mkdir()
    sink = set_up_logging(NodeConfig(log_format="json", log_file=tmp_path / "logs" / "node.log"))
    (tmp_path / "logs").rename(tmp_path / "away")
    sink.reopen()
    structlog.get_logger().info("still here")
    assert json.loads((tmp_path / "away" / "node.log").read_text())["event"] == "still here"
    assert "cannot reopen" in capfd.readouterr().err


def test_failed_write_to_the_log_file_is_ignored(tmp_path: Path) -> None:
    # A pipe without a reader fails every write on any system, like a full disk.
    pipe = tmp_path / "node.log"
    os.mkfifo(pipe)
    reader = os.open(pipe, os.O_RDONLY | os.O_NONBLOCK)
    sink = set_up_logging(NodeConfig(log_format="json", log_file=pipe))
    os.close(reader)
    for _ in range(2):
        structlog.get_logger().info("x" * 10_000)
    with pytest.raises(BrokenPipeError):  # The lines really could not be written.
        sink._file.close()


def test_write_to_a_closed_terminal_is_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    ours, terminal = pty.openpty()
    with os.fdopen(terminal, "w", buffering=1) as stderr:
        monkeypatch.setattr(sys, "stderr", stderr)
        set_up_logging(NodeConfig())
        os.close(ours)
        structlog.get_logger().info("dropped")
        with contextlib.suppress(OSError):  # Closing flushes the rest of the line.
            stderr.close()


@pytest.mark.parametrize(
    ("terminal_before", "terminal_now", "log_file", "stops"),
    [
        (True, True, None, True),
        (True, False, Path("node.log"), True),
        (True, True, Path("node.log"), False),
        (False, False, None, False),
    ],
)
def test_sighup_stops_the_node_on_terminal_hangup_and_otherwise_rotates(
    monkeypatch: pytest.MonkeyPatch,
    terminal_before: bool,
    terminal_now: bool,
    log_file: Path | None,
    stops: bool,
) -> None:
    class Sink:
        def reopen(self) -> None:
            happened.append("reopened")

    happened: list[str] = []
    before = {number: signal.getsignal(number) for number in (signal.SIGHUP, signal.SIGTERM)}
    signal.signal(signal.SIGTERM, lambda *_: happened.append("stopped"))
    try:
        monkeypatch.setattr(os, "isatty", lambda _: terminal_before)
        hangups.handle_sighup(Sink(), log_file)  # type: ignore[arg-type]
        monkeypatch.setattr(os, "isatty", lambda _: terminal_now)
        signal.raise_signal(signal.SIGHUP)
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
    assert happened == ["stopped" if stops else "reopened"]


def test_missing_log_folder_error_suggests_mkdir(tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as caught:
        set_up_logging(NodeConfig(log_file=tmp_path / "logs" / "node.log"))
    assert f"mkdir -p {tmp_path / 'logs'}" in caught.value.fix


def test_rotation_loses_and_splits_no_lines_across_threads(tmp_path: Path) -> None:
    """Worker threads log while the main thread handles the signal."""
    file, writers, lines = tmp_path / "node.log", 3, 2_000
    sink = set_up_logging(NodeConfig(log_format="json", log_file=file))

    def write(writer: int) -> None:
        for number in range(lines):
            structlog.get_logger().info("line", writer=writer, number=number)

    with ThreadPoolExecutor(writers) as pool:
        pending = [pool.submit(write, writer) for writer in range(writers)]
        for rotation in itertools.count():
            if all(future.done() for future in pending):
                break
            file.rename(tmp_path / f"node.log.{rotation}")
            sink.reopen()
            wait(pending, timeout=0.01)
        for future in pending:
            future.result()
    assert rotation > 2
    logged = [json.loads(line) for part in tmp_path.glob("node.log*") for line in part.open()]
    assert sorted((line["writer"], line["number"]) for line in logged) == [
        (writer, number) for writer in range(writers) for number in range(lines)
    ]
