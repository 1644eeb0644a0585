"""The volunteers' files, in real shells, with programs that only record their arguments."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from gossamer.installer import fetch, scripts
from gossamer.installer.installation import Source
from gossamer.p2p.identity.invite import Invite, find_invite

ODD = """a b'c"d $(touch ran) `touch ran` $HOME %PATH% & touch ran; ‘’ #> Žofie 李"""
SOURCE = Source(f"https://example.org/{ODD}", f"v {ODD}")
INVITE = Invite(run=bytes(32), addresses=(f"/dns/{ODD.replace(' ', '')}/tcp/1/p2p/{'A' * 44}",)).format()
RECORDER = """#!/bin/sh
[ "$1" != --version ] || exec echo 'uv 0.14.1 (made up)'
printf '%s\\n' "$@" >> "$LOG"
for word; do case $word in *fetch.py) cp "$word" "$LOG.py" && [ -z "$FAILS" ]; exit ;; esac; done
"""
SHELLS = ["sh", "bash", "zsh", pytest.param("pwsh", marks=pytest.mark.system)]


def run_file(shell: str, folder: Path, fails: str = "") -> tuple[int, list[str], Path]:
    """Return the exit code, the arguments of all calls, and the file."""
    if shutil.which(shell) is None:
        pytest.skip(f"{shell} is not installed")
    data = folder / "data & more"
    for program in ("versions/a/Scripts/python.exe", "bin/uv", "bin/uv.exe", "bin/gossamer"):
        recorder = data / "gossamer-program" / program
        recorder.parent.mkdir(parents=True, exist_ok=True)
        recorder.write_text(RECORDER)
        recorder.chmod(0o755)
    (data / "gossamer-program" / "current").write_text("a")
    file = folder / "join $x & 'y' %z% ž"
    file.write_bytes(
        scripts.joining(
            "windows" if shell == "pwsh" else "linux", SOURCE, INVITE, ["--bootstrap", ODD], [ODD]
        )
    )
    environment = {
        "PATH": f"{recorder.parent}:{os.environ['PATH']}",
        **dict.fromkeys(("HOME", "XDG_DATA_HOME", "LOCALAPPDATA"), str(data)),
        "LOG": str(folder / "log"),
        "FAILS": fails,
        "JOIN_FILE": str(file),
        "LANG": "C.UTF-8",
        "POWERSHELL_TELEMETRY_OPTOUT": "1",
        "DOTNET_ROOT": _dotnet_root(),
    }
    command = [shell, str(file)]
    if shell == "pwsh":  # as the file's own header starts it
        command[1:] = ["-NoProfile", "-Command", file.read_text().split('-Command "')[1].split('"')[0]]
    done = subprocess.run(command, cwd=folder, env=environment, stdin=subprocess.DEVNULL)
    assert not list(folder.rglob("ran"))
    return done.returncode, (folder / "log").read_text().splitlines(), file


def _dotnet_root() -> str:
    """conda-forge's PowerShell finds its runtime only in an activated environment."""
    return str(Path(shutil.which("pwsh") or "/").parent.parent / "lib" / "dotnet")


@pytest.mark.parametrize("shell", SHELLS)
def test_every_text_arrives_unchanged(shell: str, tmp_path: Path) -> None:
    code, arguments, file = run_file(shell, tmp_path)
    assert code == 0
    assert {SOURCE.address, f"--version={SOURCE.version}"} <= set(arguments)
    joining = [word for word in arguments[arguments.index("volunteer") :] if word != "--"]
    assert joining == ["volunteer", "--bootstrap", ODD, str(file)]
    assert Path(fetch.__file__).read_text() in (tmp_path / "log.py").read_text()
    assert find_invite(file.read_text()) == INVITE
    assert not any("gossamer:join" in word for word in arguments)  # Other users can read command lines.


@pytest.mark.parametrize("shell", ["sh", SHELLS[-1]])
def test_nothing_is_joined_if_the_installation_fails(shell: str, tmp_path: Path) -> None:
    _, arguments, _ = run_file(shell, tmp_path, fails="run")
    assert arguments[-1] == SOURCE.address


def test_a_changed_download_of_uv_is_not_run(tmp_path: Path) -> None:
    for name, code in {"uv": "exit 1", "uname": "echo Linux x86_64", "curl": 'echo changed > "$2"'}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{code}")
        (tmp_path / name).chmod(0o755)
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "HOME": str(tmp_path)}
    script = scripts.installing("linux", SOURCE)
    done = subprocess.run(["sh"], input=script, env=environment, capture_output=True, text=True)
    assert (done.returncode, "damaged or was changed" in done.stderr) == (1, True)
    assert not (tmp_path / ".local").exists()


def test_the_windows_file_suits_cmd_in_every_code_page() -> None:
    content = scripts.joining("windows", SOURCE, INVITE, [ODD])
    assert content.isascii()
    assert content.count(b"\n") == content.count(b"\r\n")
