"""Every limit that ``gossamer config limits`` prints is enforced somewhere."""

from __future__ import annotations

import dataclasses
import re
from pathlib import Path

import gossamer
from gossamer.common.limits import Limits


def test_every_limit_is_read_by_the_package() -> None:
    package = Path(gossamer.__file__).parent
    # The simulator's checkers read limits without enforcing them.
    folders = [package / name for name in ("cli", "common", "gossip", "node", "p2p", "training")]
    sources = [path for folder in folders for path in folder.rglob("*.py") if path.name != "limits.py"]
    # A name followed by a backtick is only mentioned in a docstring.
    read = {name for path in sources for name in re.findall(r"(?i)limits\.(\w+)\b(?!`)", path.read_text())}
    assert {field.name for field in dataclasses.fields(Limits)} - read == set()
