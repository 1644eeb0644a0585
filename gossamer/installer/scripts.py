"""Turns the install scripts into files that install one version, and then perhaps join a run."""

import json
import re
import shlex
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Literal

from gossamer.installer.installation import Source

System = Literal["linux", "mac", "windows"]
SYSTEMS: dict[str, System] = {"linux": "linux", "darwin": "mac", "win32": "windows"}
"""By ``sys.platform``."""

_CALL, _ABOUT = "# The call:", "# About this run: "
_BATCH_HEADER = """\
<# :
@echo off
set "JOIN_FILE=%~f0"
powershell -NoProfile -Command "try { iex (Get-Content -Raw -LiteralPath $env:JOIN_FILE) } catch { $_.ToString() }"
pause
exit /b
#>
"""
"""Windows runs a .cmd file on a double click, but not a .ps1 file. To PowerShell, these lines are a comment."""


def with_fetch(script: str) -> str:
    """Return an install script with the present ``fetch.py`` between its two marks."""
    code = Path(__file__).with_name("fetch.py").read_text("utf-8")
    return re.sub(
        r"(?ms)(^# Begin of fetch[^\n]*\n).*(^# End of fetch)", lambda m: m[1] + code + m[2], script
    )


def installing(system: System, source: Source, *, may_go_back: bool = False) -> str:
    """Return the system's script, with the call for ``source`` in place of its own."""
    name, function, quote = (
        ("install.ps1", "Install-Gossamer", _powershell_text)
        if system == "windows"
        else ("install.sh", "install_gossamer", shlex.quote)
    )
    definitions = Path(__file__).with_name(name).read_text("utf-8").partition(_CALL)[0]
    words = [source.address, source.version, *["--any"] * may_go_back]
    return f"{definitions}{function} {' '.join(map(quote, words))}\n"


def joining(
    system: System, source: Source, invite: str, options: Sequence[str], about: Sequence[str] = ()
) -> bytes:
    """Return a volunteer's file. The invite and the lines ``about`` the run are comments for ``gossamer volunteer``."""
    assert invite.isprintable()
    if system == "windows":
        program, words = "Invoke-Gossamer", [*map(_powershell_text, options), "$env:JOIN_FILE"]
        text = f"{_BATCH_HEADER}{installing(system, source)}"
    else:
        program, words = '"$root/bin/gossamer"', [*map(shlex.quote, options), '-- "$0"']
        text = installing(system, source)
    text += f"{program} volunteer {' '.join(words)}\n# {invite}\n{_ABOUT}{json.dumps(about)}\n"
    return (text.replace("\n", "\r\n") if system == "windows" else text).encode()


def about_in(text: str) -> list[str]:
    """Return the lines that a volunteer's file has about its run. They are untrusted."""
    with suppress(ValueError, TypeError):
        return [str(line) for line in json.loads(text.rpartition(_ABOUT)[2])] if _ABOUT in text else []
    return []


def _powershell_text(text: str) -> str:
    """Return an expression in ASCII, since PowerShell also ends a string at a typographic quote."""
    if text.isascii():
        return "'" + text.replace("'", "''") + "'"
    return f"([uri]::UnescapeDataString('{''.join(f'%{byte:02x}' for byte in text.encode())}'))"
