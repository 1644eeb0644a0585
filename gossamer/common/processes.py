"""Runs a module of this installation of Gossamer in a new interpreter."""

from __future__ import annotations

import contextlib
import os
import sys
from pathlib import Path

import msgspec

from gossamer.common.errors import GossamerError


def module_command(module: str) -> list[str]:
    """Return the command. It ignores the working directory, where a user's ``random.py`` would hide a library."""
    return [sys.executable, "-P", "-m", module]


def module_environment() -> dict[str, str]:
    """Return this process's environment, amended so that a source checkout is found too."""
    environment, root = dict(os.environ), Path(__file__).parents[2]
    if root.name not in ("site-packages", "dist-packages"):
        environment["PYTHONPATH"] = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(root)]))
    return environment


def final_error(log_file: Path) -> GossamerError | None:
    """Return the error, if any, that a command with ``--json`` printed as the last line of ``log_file``."""
    with contextlib.suppress(OSError, LookupError, TypeError, UnicodeError, msgspec.DecodeError):
        error = msgspec.json.decode(log_file.read_bytes().splitlines()[-1])["error"]
        return GossamerError(error["what"], why=error["why"], fix=error["fix"])
    return None
