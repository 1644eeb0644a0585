"""What is asked of a system so that files outlast a power cut."""

from __future__ import annotations

import errno
import fcntl
import os
from pathlib import Path

import pytest

from gossamer.common import fsync

ALL_THE_WAY = 51
"""As a Mac has it."""


@pytest.mark.parametrize("known", [True, False])
def test_a_mac_is_asked_for_all_the_way_to_the_medium(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, known: bool
) -> None:
    asked: list[object] = []

    def control(descriptor: int, command: int) -> None:
        asked.append(command)
        if not known:
            raise OSError(errno.ENOTSUP, "not on this file system")

    monkeypatch.setattr(fcntl, "F_FULLFSYNC", ALL_THE_WAY, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", control)
    monkeypatch.setattr(os, "fsync", lambda descriptor: asked.append("fsync"))
    with (tmp_path / "file").open("wb") as file:
        fsync.sync(file.fileno())
    assert asked == [ALL_THE_WAY, *["fsync"] * (not known)]
