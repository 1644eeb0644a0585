"""What only Windows does. These tests need a Windows Python."""

import os
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import trio
import win32security

from gossamer.cli.checks import software
from gossamer.cli.checks.registry import CHECKS
from gossamer.common.errors import IdentityError, PortInUse
from gossamer.common.private_file import create_private, read_private
from gossamer.common.system import files, processes, shell, sockets
from gossamer.common.system.terminal import is_terminal
from gossamer.node.daemon.process.keep_awake import system_lock
from gossamer.node.downloads.files import _write_at
from gossamer.node.home.disk import LocalDisk
from gossamer.node.trainer.shared_buffer import buffer_file, map_buffer
from gossamer.p2p.libp2p.tcp.listening import listen_on
from gossamer.training.devices.speed import read_bytes_per_s
from gossamer.training.publish.unfinished import replacing_file


def python(code: str) -> list[str]:
    return [sys.executable, "-c", code]


def test_a_key_that_everyone_can_read_is_refused(tmp_path: Path) -> None:
    create_private(key := tmp_path / "key", b"secret")
    shared = win32security.ConvertStringSecurityDescriptorToSecurityDescriptor("D:(A;;FA;;;WD)", 1)
    win32security.SetFileSecurity(str(key), win32security.DACL_SECURITY_INFORMATION, shared)
    with pytest.raises(IdentityError, match=r"other users \(Everyone\)") as refused:
        read_private(key, IdentityError, use="", risk="")
    assert "icacls" in refused.value.fix


def test_a_key_that_another_user_owns_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    create_private(key := tmp_path / "key", b"secret")
    assert read_private(key, IdentityError, use="", risk="") == b"secret"
    # Only an administrator can give a file away.
    owner = "S-1-5-21-1-2-3-4000"
    given = win32security.ConvertStringSecurityDescriptorToSecurityDescriptor(f"O:{owner}D:(A;;FA;;;SY)", 1)
    monkeypatch.setattr(win32security, "GetFileSecurity", lambda *_: given)
    with pytest.raises(IdentityError, match=f"its owner, {owner}") as refused:
        read_private(key, IdentityError, use="", risk="")
    assert "takeown" in refused.value.fix


@pytest.mark.parametrize("path", ["..\\..\\x", "D:/x", "a:stream", "folder/NUL.safetensors"])
async def test_paths_cannot_leave_the_disk(tmp_path: Path, path: str) -> None:
    with pytest.raises(ValueError, match="not a path inside"):
        await LocalDisk(tmp_path).write_atomic(path, b"x")


def test_an_export_that_is_open_elsewhere_stays_and_the_error_says_why(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(files, "RETRY_PAUSES_S", ())
    (out := tmp_path / "model.gguf").write_bytes(b"old")
    with (
        out.open("rb"),
        pytest.raises(files.FileInUse, match="another program"),
        replacing_file(out) as partial,
    ):
        partial.write_bytes(b"new")
    assert [file.read_bytes() for file in tmp_path.iterdir()] == [b"old"]


def test_the_shared_buffer_disappears_with_its_last_mapping(tmp_path: Path) -> None:
    with buffer_file(1000, tmp_path) as path:
        first, second = map_buffer(path, 1000), map_buffer(path, 1000)
    first[7] = 3
    assert second[7] == 3
    del first, second
    assert os.listdir(tmp_path) == []


async def test_a_port_has_one_listener() -> None:
    async with await listen_on("/ip4/127.0.0.1/tcp/0") as listener:
        assert listener.socket.getsockopt(socket.SOL_SOCKET, socket.SO_EXCLUSIVEADDRUSE)
        with pytest.raises(PortInUse) as refused:
            await listen_on(f"/ip4/127.0.0.1/tcp/{listener.socket.getsockname()[1]}")
    assert "netstat" in refused.value.fix


async def test_unread_bytes_are_counted() -> None:
    first, second = socket.socketpair()
    with first, second:
        first.sendall(b"12345")
        await trio.lowlevel.wait_readable(second)
        assert sockets.unread_bytes(second.fileno()) == 5


def test_the_gateway_is_an_address_or_absent() -> None:
    gateway = sockets.windows_gateway()
    assert gateway is None or socket.inet_aton(gateway) != bytes(4)


def test_a_process_dies_with_the_parent_that_it_watches() -> None:
    parent = subprocess.Popen(python("import sys; sys.stdin.read()"), stdin=subprocess.PIPE)
    watch = (
        f"from gossamer.common.system.processes import *; print(flush=True); die_with_parent({parent.pid})"
    )
    with subprocess.Popen(python(watch), stdout=subprocess.PIPE, **processes.DETACHED) as child:
        child.stdout.readline()
        assert processes.is_running(child.pid)
        parent.communicate()
        assert child.wait(60) == 15


def test_killing_the_launcher_ends_the_interpreter() -> None:
    forever = python("import time; print(flush=True); time.sleep(600)")
    with subprocess.Popen(forever, stdout=subprocess.PIPE, **processes.DETACHED) as child:
        child.stdout.readline()
        child.kill()
        assert child.communicate(timeout=60) == (b"", None)


def test_the_shell_is_detected_and_passes_quoted_words_unchanged(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(shell, "current", lambda: "cmd")
    words = ["C:\\My data\\", "a&b", "peft>=0.22,<0.23", "O'Neil"]
    (script := tmp_path / "words.py").write_text(
        "import sys; from gossamer.common.system import shell; print([shell.current(), *sys.argv[1:]])"
    )
    line = shell.join([sys.executable, str(script), *words])
    assert subprocess.check_output(line, shell=True, text=True).strip() == repr(["cmd", *words])


def test_redirected_output_is_utf8_and_nul_is_no_terminal() -> None:
    code = "from gossamer.common.system.terminal import *; prepare_output(); print('\\u2581', end='')"
    assert subprocess.check_output(python(code)) == "\u2581".encode()
    with open(os.devnull) as nul:
        assert not is_terminal(nul)


def test_the_sleep_lock_and_the_disk_speed_work(tmp_path: Path) -> None:
    lock = system_lock()
    lock.hold()
    lock.release()
    assert read_bytes_per_s(tmp_path) > 0


def test_signing_out_asks_the_process_to_stop() -> None:
    code = """
import os, signal, time, win32con, win32gui
from gossamer.common.system import signals
signal.signal(signal.SIGTERM, lambda *_: os._exit(42))
signals.terminate_when_window_closes()
while not (window := win32gui.FindWindow(signals.WINDOW_CLASS, str(os.getpid()))):
    time.sleep(0.1)
assert win32gui.SendMessage(window, win32con.WM_QUERYENDSESSION, 0, 0)
win32gui.SendMessage(window, win32con.WM_ENDSESSION, 0, 0)
print("a cancelled sign-out is ignored", flush=True)
win32gui.PostMessage(window, win32con.WM_ENDSESSION, 1, 0)
while True:
    time.sleep(0.1)
"""
    done = subprocess.run(python(code), capture_output=True, timeout=120, check=False)
    assert (done.returncode, b"ignored" in done.stdout) == (42, True), done.stderr


def test_the_doctor_names_a_missing_runtime(monkeypatch: pytest.MonkeyPatch) -> None:
    assert CHECKS["runtime"]
    monkeypatch.setattr(software.machine, "RUNTIME_MIN", (14, 0))  # Wine's own is older than a real one.
    assert software.check_visual_cpp(None)[0].level == "ok"
    monkeypatch.setattr(software.machine, "RUNTIME_MIN", (99, 0))
    assert "vc_redist" in software.check_visual_cpp(None)[0].fix


def test_segments_that_are_written_at_once_stay_intact(tmp_path: Path) -> None:
    size, path = 1 << 20, tmp_path / "part"
    segments = [bytes([number + 1]) * size for number in range(8)]
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda at: _write_at(path, at * size, segments[at]), (3, 7, 0, 5, 1, 6, 2, 4)))
    assert path.read_bytes() == b"".join(segments)
