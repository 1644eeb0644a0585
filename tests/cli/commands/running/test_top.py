"""``gossamer top``: rendering, and behaviour on a terminal, in a pipe and when the node stops."""

import contextlib
import fcntl
import io
import json
import os
import pty
import select
import signal
import struct
import subprocess
import sys
import termios
import time
from collections.abc import Iterator

import msgspec
import pytest
from rich.console import Console

from gossamer.cli.exit_codes import ExitCode
from gossamer.cli.views.top import BARS, SAMPLES_MAX, SPEED_SAMPLES, TopHistory, curve, screen, snapshot_line
from gossamer.node.home.folder import Home
from gossamer.node.status import NodeStatus, PeerStatus
from tests.cli import fake_node
from tests.cli.fake_node import RECORDS, FakeNode, status_of

SECONDS_MAX = 60.0
"""Generous, because the machine may be busy. Each wait normally takes a second or two."""
ENTER_SCREEN, LEAVE_SCREEN = b"\x1b[?1049h", b"\x1b[?1049l"


def drawn(statuses: list[NodeStatus], *, width: int = 110, height: int = 30, remark: str = "") -> list[str]:
    """Return the screen's lines after ``statuses``, on a terminal of the given size."""
    history = TopHistory()
    moments = [history.add(status) for status in statuses]
    console = Console(width=width, height=height, record=True, file=io.StringIO(), emoji=False)
    console.print(screen(moments[-1], history, width=width, height=height, remark=remark))
    return [line.rstrip() for line in console.export_text().splitlines()]


def statuses_over(length: int) -> list[NodeStatus]:
    """Return one status per second of a node whose loss falls, and that sends 1 MiB/s and receives half that."""
    return [
        status_of(
            0,
            uptime_s=75.0 + second,
            loss=4.0 - second / 100,
            bytes_sent=second << 20,
            bytes_received=second << 19,
        )
        for second in range(length)
    ]


def member(number: int, **changes: object) -> PeerStatus:
    return msgspec.structs.replace(status_of(0).peers[0], peer=f"12D3KooW{number:044}", **changes)


def test_curve_spans_all_bar_heights() -> None:
    assert curve([0, 1, 2, 3, 4, 5, 6, 7], 8) == BARS
    assert curve([7, 0], 8) == BARS[-1] + BARS[0]
    assert curve([5, 5, 5], 8) == BARS[0] * 3
    assert curve([], 8) == ""
    assert curve([1, 2], 8, low=0.0) == BARS[4] + BARS[-1]


def test_long_curve_is_compressed_to_fit() -> None:
    falling = [float(1000 - index) for index in range(1000)]
    assert curve(falling, 8) == BARS[::-1]
    assert len(curve(falling, 48)) == 48
    assert len(curve(falling[:49], 48)) == 48


def test_traffic_is_averaged_over_recent_samples() -> None:
    history = TopHistory()
    for status in statuses_over(SPEED_SAMPLES + 10):
        snapshot = history.add(status)
    assert snapshot.bytes_sent_per_s == pytest.approx(1 << 20)
    assert snapshot.bytes_received_per_s == pytest.approx(1 << 19)
    assert history.speeds(3) == ([1 << 20] * 3, [1 << 19] * 3)
    # Two samples with the same uptime must not cause a division by zero.
    assert history.add(status).bytes_sent_per_s > 0
    assert TopHistory().add(status).bytes_sent_per_s == 0


def test_restart_clears_the_history() -> None:
    history = TopHistory()
    for status in statuses_over(10):
        history.add(status)
    snapshot = history.add(status_of(0, uptime_s=1.0, bytes_sent=5, loss=3.0))
    assert (snapshot.bytes_sent_per_s, history.span_s(), history.losses()) == (0.0, 0.0, [3.0])


def test_history_is_bounded() -> None:
    history = TopHistory()
    for status in statuses_over(SAMPLES_MAX + 5):
        history.add(status)
    assert len(history.losses()) == SAMPLES_MAX


def test_screen_shows_status_history_and_members() -> None:
    text = "\n".join(drawn(statuses_over(60)))
    for part in (
        "q to quit",
        "node-1 (AAAAAAAA)",
        "50% of the run, 50 steps taken here",
        "loss 3.4100",
        "4.0000 .. 3.4100 in 59s",
        "1.0 MiB/s up",
        "512.0 KiB/s down",
        "2 training   1 connected",
        "BBBBBBBB",
    ):
        assert part in text


def test_suspect_members_are_listed_first() -> None:
    members = [member(1), member(2, state="suspect", connected=False, last_problem="broken"), member(3)]
    lines = drawn([status_of(0, peers=members)])
    (head,) = [number for number, line in enumerate(lines) if line.startswith("peer")]
    assert lines[head + 1].split()[:3] == ["00000002", "suspect", "no"]
    assert "2 training, 1 suspect   2 connected" in "\n".join(lines)


@pytest.mark.parametrize(("width", "height"), [(80, 24), (80, 12), (200, 60), (64, 24)])
def test_large_swarm_is_truncated_to_fit_the_screen(width: int, height: int) -> None:
    members = [member(number, last_problem="stall: " + "too slow " * 20) for number in range(300)]
    lines = drawn(
        [*statuses_over(50), status_of(0, uptime_s=200.0, peers=members)], width=width, height=height
    )
    above = [line for line in lines if not line.startswith("00000")]
    rows = len(lines) - len(above)
    assert rows >= 1
    # The screen overflows only if the lines above the table do not fit.
    assert len(lines) <= max(height, len(above) + 1)
    assert f"and {300 - rows} more: gossamer peers" in lines[-1]
    assert max(map(len, lines)) <= width


def test_control_characters_from_peers_are_replaced() -> None:
    hostile = "refused: \x1b[2J\x1b]0;owned\x07 [bold]x[/]\nsecond line"
    lines = drawn([status_of(0, peers=[member(1, last_problem=hostile)])], width=160)
    (row,) = [line for line in lines if line.startswith("00000001")]
    assert row.endswith("refused: �[2J�]0;owned� [bold]x[/] second line")


def test_one_byte_mode_shows_probes_and_agreement() -> None:
    members = [member(1, records=120, behind=3, influence=0.25, agrees=False)]
    lines = drawn([status_of(0, records=RECORDS, unit="token", peers=members)])
    assert "700 applied, 2 unsent, 3 waiting   3 logs, 1 forked" in "\n".join(lines)
    (row,) = [line.split() for line in lines if line.startswith("00000001")]
    assert row[7:11] == ["120", "3", "25.0%", "NO"]


def test_stale_screen_shows_the_reason() -> None:
    assert (
        "no node is running in this home"
        in drawn(statuses_over(3), remark="no node is running in this home")[0]
    )


def test_plain_line_format() -> None:
    history = TopHistory()
    for status in statuses_over(3):
        snapshot = history.add(status)
    assert snapshot_line(snapshot) == (
        " 1m17s  training  step 50/100  loss 3.9800  12,345 bytes/s  1 peer  up 2.0 MiB  down 1.0 MiB"
        "  1.0 MiB/s up  512.0 KiB/s down  2 training"
    )


def restore_sigint() -> None:
    """Shells start background jobs with SIGINT ignored, and the child process would inherit that."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)


def on_a_terminal() -> None:
    restore_sigint()
    fcntl.ioctl(0, termios.TIOCSCTTY, 0)


def started(*arguments: str, stdin: int, stdout: int) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        [sys.executable, "-P", "-m", "gossamer", "top", *arguments],
        stdin=stdin,
        stdout=stdout,
        stderr=subprocess.PIPE,
        start_new_session=True,
        preexec_fn=restore_sigint,
    )


@pytest.mark.system
def test_json_objects_are_streamed_to_a_pipe(node: FakeNode) -> None:
    node.status = status_of(0, bytes_sent=7)
    with started("--json", stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as top:
        moments = [json.loads(top.stdout.readline()) for _ in range(2)]
        top.send_signal(signal.SIGINT)
        assert top.wait(SECONDS_MAX) == ExitCode.INTERRUPTED
        assert top.stderr.read() == b""
    for snapshot in moments:
        assert snapshot["members"] == {"alive": 2, "suspect": 0, "gone": 0, "left": 0, "banned": 0}
        assert snapshot["status"]["bytes_sent"] == 7


@pytest.mark.system
def test_closed_pipe_ends_top_without_a_traceback(node: FakeNode) -> None:
    with started(stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as top:
        assert b"step 50/100" in top.stdout.readline()
        top.stdout.close()
        top.wait(SECONDS_MAX)
        assert b"Traceback" not in top.stderr.read()


@pytest.mark.parametrize("arguments", [(), ("--json",)])
@pytest.mark.system
def test_top_without_a_node_exits_with_code_4(home: Home, arguments: tuple[str, ...]) -> None:
    with started(*arguments, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as top:
        assert top.wait(SECONDS_MAX) == ExitCode.NO_DAEMON
        assert top.stdout.read() == b""


class Terminal:
    """A pseudo-terminal that runs ``gossamer top``."""

    def __init__(self) -> None:
        self._ours, theirs = pty.openpty()
        fcntl.ioctl(theirs, termios.TIOCSWINSZ, struct.pack("HHHH", 30, 110, 0, 0))
        self._theirs = theirs
        self.mode = termios.tcgetattr(theirs)
        self.shown = b""
        self._top = subprocess.Popen(
            [sys.executable, "-P", "-m", "gossamer", "top"],
            stdin=theirs,
            stdout=theirs,
            stderr=theirs,
            start_new_session=True,
            preexec_fn=on_a_terminal,
            env=os.environ | {"TERM": "xterm-256color"},
        )

    def read_until(self, words: bytes) -> None:
        """Wait until ``words`` appear in the output since the last call."""
        deadline_s = time.perf_counter() + SECONDS_MAX
        while words not in self.shown:
            assert time.perf_counter() < deadline_s, self.shown
            if select.select([self._ours], [], [], 0.1)[0]:
                self.shown += os.read(self._ours, 65536)
        self.shown = self.shown.partition(words)[2]

    def press(self, keys: bytes) -> int:
        """Type ``keys`` and return the exit code."""
        os.write(self._ours, keys)
        self.read_until(LEAVE_SCREEN)
        return self._top.wait(SECONDS_MAX)

    def mode_now(self) -> list[object]:
        return termios.tcgetattr(self._theirs)

    def close(self) -> None:
        self._top.kill()
        self._top.wait()
        os.close(self._theirs)
        os.close(self._ours)


@pytest.fixture
def terminal(node: FakeNode) -> Iterator[Terminal]:
    with contextlib.closing(Terminal()) as terminal:
        yield terminal


@pytest.mark.parametrize(("keys", "code"), [(b"q", ExitCode.OK), (b"\x03", ExitCode.INTERRUPTED)])
@pytest.mark.system
def test_q_and_ctrl_c_restore_the_terminal(terminal: Terminal, keys: bytes, code: ExitCode) -> None:
    terminal.read_until(ENTER_SCREEN)
    terminal.read_until(b"q to quit")
    assert terminal.mode_now() != terminal.mode
    assert terminal.press(keys) == code
    assert terminal.mode_now() == terminal.mode


@pytest.mark.system
def test_top_waits_for_a_stopped_node_to_return(home: Home) -> None:
    with contextlib.ExitStack() as stack:
        with fake_node.running(home):
            terminal = stack.enter_context(contextlib.closing(Terminal()))
            terminal.read_until(b"node-1")
        terminal.read_until(b"no node is running")
        with fake_node.running(home) as back:
            back.status = status_of(0, peers=[member(7)])
            terminal.read_until(b"00000007")
            assert terminal.press(b"q") == ExitCode.OK
