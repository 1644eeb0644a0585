"""Keeps miniupnpc from crashing a node on Windows.

The DLL in its Windows wheel lists some relocations twice. Wine applies them twice, so importing it ends the process.
py-libp2p imports it without needing it. On Windows it is therefore loaded only for port mapping, and only after
another process has survived loading it.
"""

from __future__ import annotations

import functools
import importlib
import subprocess
import sys
from types import ModuleType

NAME = "miniupnpc"
TRIAL_S_MAX = 20.0

_placeholder = ModuleType(NAME)
_TRIAL = f"import ctypes; ctypes.windll.kernel32.SetErrorMode(3); import {NAME}"
"""The error mode turns off the dialog about a crash."""


def postpone_import() -> None:
    """Call this before importing libp2p."""
    if sys.platform == "win32":
        sys.modules.setdefault(NAME, _placeholder)


def load() -> ModuleType:
    """Return the library. It may block. Raises ImportError."""
    if sys.platform == "win32" and sys.modules.get(NAME, _placeholder) is _placeholder:
        if not _survives_import():
            raise ImportError(f"{NAME} does not load on this machine")
        sys.modules.pop(NAME, None)
    return importlib.import_module(NAME)


@functools.cache
def _survives_import() -> bool:
    command = [sys.executable, "-P", "-c", _TRIAL]
    try:
        trial = subprocess.run(  # noqa: S603 - our own interpreter
            command, stdin=subprocess.DEVNULL, capture_output=True, timeout=TRIAL_S_MAX, check=False
        )
    except (OSError, subprocess.TimeoutExpired):
        return False
    return trial.returncode == 0
