"""Where an export is written until it is complete. The command line watches these paths to show progress."""

from __future__ import annotations

from pathlib import Path

STAGING = ".writing"
"""The subfolder of a folder export."""


def partial_path(file: Path) -> Path:
    return file.with_name(f".{file.name}{STAGING}")
