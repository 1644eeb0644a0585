"""Turns the install scripts into files that install one version, and then perhaps join a run."""

import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import Literal

from gossamer.installer.installation import Source

System = Literal["linux", "mac", "windows"]
SYSTEMS: dict[str, System] = {"linux": "linux", "darwin": "mac", "win32": "windows"}
"""By ``sys.platform``."""

_BATCH_HEADER = """\
<# :
@echo off
set "JOIN_FILE=%~f0"
powershell -NoProfile -Command "try { iex ([IO.File]::ReadAllText($env:JOIN_FILE)) } catch { $_.ToString() }"
pause
exit /b
#>
"""
"""Windows runs a .cmd file on a double click, but not a .ps1 file. To PowerShell, these lines are a comment."""


def installing(system: System, source: Source) -> str:
    """Return the system's script, with the call for ``source`` in place of its last paragraph."""
    name, function, quote = (
        ("install.ps1", "Install-Gossamer", _powershell_text)
        if system == "windows"
        else ("install.sh", "install_gossamer", shlex.quote)
    )
    definitions = Path(__file__).with_name(name).read_text("utf-8").rpartition("\n\n")[0]
    return f"{definitions}\n\n{function} {quote(source.address)} {quote(source.version)}\n"


def joining(system: System, source: Source, invite: str, options: Sequence[str]) -> bytes:
    """Return a volunteer's file. Its invite is a comment that ``gossamer volunteer`` reads, and no shell does."""
    assert invite.isprintable()
    if system == "windows":
        program, words = r'& "$root\bin\gossamer.exe"', [*map(_powershell_text, options), "$env:JOIN_FILE"]
        text = f"{_BATCH_HEADER}{installing(system, source)}{program} doctor\n"
    else:
        program, words = '"$root/bin/gossamer"', [*map(shlex.quote, options), '-- "$0"']
        text = f"{installing(system, source)}{program} doctor || true\n"
    text += f"{program} volunteer {' '.join(words)}\n# {invite}\n"
    return (text.replace("\n", "\r\n") if system == "windows" else text).encode()


def _powershell_text(text: str) -> str:
    """Return an expression in ASCII, since PowerShell also ends a string at a typographic quote."""
    if text.isascii():
        return "'" + text.replace("'", "''") + "'"
    return f"([uri]::UnescapeDataString('{''.join(f'%{byte:02x}' for byte in text.encode())}'))"
