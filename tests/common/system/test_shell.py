"""Advice in the language of each shell."""

from pathlib import Path

import pytest

from gossamer.cli.views.advice import CommandTarget
from gossamer.common.system import shell


@pytest.mark.parametrize(
    ("kind", "word", "quoted"),
    [
        ("posix", "a b", "'a b'"),
        ("powershell", r"C:\Users\ada\run.toml", r"C:\Users\ada\run.toml"),
        ("powershell", r"C:\O'Neil $x", r"'C:\O''Neil $x'"),
        ("powershell", "a,b", "'a,b'"),
        ("powershell", "", "''"),
        ("cmd", r"C:\Users\ada\run.toml", r"C:\Users\ada\run.toml"),
        ("cmd", "C:\\My data\\", '"C:\\My data\\\\"'),
        ("cmd", "peft>=0.22,<0.23", '"peft>=0.22,<0.23"'),
        ("cmd", "%PATH%", '""^%"PATH"^%""'),
    ],
)
def test_quoting(monkeypatch: pytest.MonkeyPatch, kind: str, word: str, quoted: str) -> None:
    monkeypatch.setattr(shell, "current", lambda: kind)
    assert shell.quote(word) == quoted


@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        ("posix", ["'/a b/x'", "rm -r old && y", "kill -9 7", "--home 'a b' 'INVITE'"]),
        ("powershell", ["& '/a b/x'", "rm -r old; y", "taskkill /F /PID 7", "--home 'a b' 'INVITE'"]),
        ("cmd", ['"/a b/x"', "rmdir /s old && y", "taskkill /F /PID 7", '--home "a b" "INVITE"']),
    ],
)
def test_commands(monkeypatch: pytest.MonkeyPatch, kind: str, expected: list[str]) -> None:
    monkeypatch.setattr(shell, "current", lambda: kind)
    join = CommandTarget(home="a b").adapt("gossamer join 'INVITE'").partition(" join ")[2]
    chained = shell.in_order(shell.remove_folder(Path("old")), "y")
    assert [shell.program("/a b/x"), chained, shell.kill(7), join] == expected
    assert bool(shell.open_firewall(4100)) == (kind != "posix")
