"""Commands for messages, in the language of the user's shell: a POSIX shell, PowerShell or cmd."""

import functools
import re
import shlex
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Literal

Shell = Literal["posix", "powershell", "cmd"]

_PROGRAMS: dict[str, Shell] = {"powershell.exe": "powershell", "pwsh.exe": "powershell", "cmd.exe": "cmd"}
_PLAIN = re.compile(r"[\w./\\:=+-]+", re.ASCII)
"""Words that neither of Windows' shells changes."""
_POWERSHELL_QUOTES = re.compile("['‘’‚‛]")


@functools.cache
def current() -> Shell:
    """On Windows, return the nearest shell among this process's ancestors, or else PowerShell."""
    if sys.platform != "win32":
        return "posix"
    import psutil

    try:
        names = [parent.name().lower() for parent in psutil.Process().parents()]
    except psutil.Error, OSError:
        names = []
    return next((_PROGRAMS[name] for name in names if name in _PROGRAMS), "powershell")


def quote(word: str) -> str:
    if current() == "posix":
        return shlex.quote(word)
    if _PLAIN.fullmatch(word):
        return word
    if current() == "powershell":
        return "'" + _POWERSHELL_QUOTES.sub(r"\g<0>\g<0>", word) + "'"
    # Backslashes before a quote escape it. cmd expands %NAME% even inside quotes.
    escaped = re.sub(r'(\\*)("|\Z)', lambda match: 2 * match[1] + 2 * match[2], word)
    return '"' + escaped.replace("%", '"^%"') + '"'


def in_quotes(placeholder: str) -> str:
    """Show that the user's text must be quoted. cmd knows only double quotes."""
    return f'"{placeholder}"' if current() == "cmd" else f"'{placeholder}'"


def join(words: Iterable[str]) -> str:
    return " ".join(map(quote, words))


def program(path: str) -> str:
    """Quote the first word of a command. PowerShell would take a quoted path for a string."""
    quoted = quote(path)
    return f"& {quoted}" if current() == "powershell" and quoted != path else quoted


def in_order(*commands: str) -> str:
    """Join commands into one line. The PowerShell that comes with Windows has no ``&&``."""
    return ("; " if current() == "powershell" else " && ").join(commands)


def _choose(*, posix: str, powershell: str, cmd: str) -> str:
    return {"posix": posix, "powershell": powershell, "cmd": cmd}[current()]


def _by_system(*, linux: str, macos: str = "", windows: str) -> str:
    if current() != "posix":
        return windows
    return macos if macos and sys.platform == "darwin" else linux


def remove_file(path: Path) -> str:
    return f"{_by_system(linux='rm', windows='del')} {quote(str(path))}"


def remove_folder(path: Path) -> str:
    return f"{_choose(posix='rm -r', powershell='rm -r', cmd='rmdir /s')} {quote(str(path))}"


def move(source: Path, target: Path) -> str:
    return join([_by_system(linux="mv", windows="move"), str(source), str(target)])


def make_folder(path: Path) -> str:
    return f"{_by_system(linux='mkdir -p', windows='mkdir')} {quote(str(path))}"


def permissions(path: Path) -> str:
    """Return the command that shows who may use ``path``."""
    return f"{_by_system(linux='ls -ld', windows='icacls')} {quote(str(path))}"


def free_space(path: Path) -> str:
    folder = quote(str(path))
    return _choose(
        posix=f"df -h {folder}", powershell="Get-PSDrive -PSProvider FileSystem", cmd=f"dir {folder}"
    )


def unset(variable: str) -> str:
    return _choose(posix=f"unset {variable}", powershell=f"$env:{variable} = $null", cmd=f"set {variable}=")


def kill(pid: int | str) -> str:
    """Return the command that ends a process at once."""
    return _by_system(linux=f"kill -9 {pid}", windows=f"taskkill /F /PID {pid}")


def stop(pid: int | str) -> str:
    """Say how to stop a process cleanly. Windows has no command for that."""
    windows = f"press Ctrl-C in its window; if it has none, end it without a checkpoint: {kill(pid)}"
    return _by_system(linux=f"kill {pid}", windows=windows)


def port_owner(port: int) -> str:
    """Return the command that shows which program listens on ``port``."""
    return _by_system(
        linux=f"ss -ltnp 'sport = :{port}'",
        macos=f"lsof -nP -iTCP:{port} -sTCP:LISTEN",
        windows=f"netstat -ano | findstr :{port}",
    )


def see_system_log() -> str:
    # With sudo, because most current systems let only root read it.
    return _by_system(
        linux="check the kernel log: sudo dmesg | tail", windows="check the system log: eventvwr"
    )


def set_network_time() -> str:
    in_settings = "in the system settings, under date and time"
    return _by_system(linux="sudo timedatectl set-ntp true", macos=in_settings, windows=in_settings)


def open_firewall(port: int) -> str:
    """Return the command that lets peers connect through Windows' firewall, or "" on other systems."""
    rule = (
        f"netsh advfirewall firewall add rule name=Gossamer dir=in action=allow protocol=TCP localport={port}"
    )
    return _by_system(linux="", windows=rule)
