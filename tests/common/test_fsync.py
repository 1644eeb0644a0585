"""Durable syncing on macOS."""

import errno
import fcntl
import os
from pathlib import Path

import pytest

from gossamer.common.system import files

F_FULLFSYNC = 51
"""The value on macOS."""


@pytest.mark.parametrize("supported", [True, False])
def test_full_fsync_is_used_with_fallback_to_fsync(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, supported: bool
) -> None:
    calls: list[object] = []

    def control(descriptor: int, command: int) -> None:
        calls.append(command)
        if not supported:
            raise OSError(errno.ENOTSUP, "not on this file system")

    monkeypatch.setattr(fcntl, "F_FULLFSYNC", F_FULLFSYNC, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", control)
    monkeypatch.setattr(os, "fsync", lambda descriptor: calls.append("fsync"))
    with (tmp_path / "file").open("wb") as file:
        files.sync(file.fileno())
    assert calls == [F_FULLFSYNC, *["fsync"] * (not supported)]
