"""Every limit that ``gossamer config limits`` prints is enforced somewhere."""

import dataclasses
import re

from gossamer.common.limits import Limits
from tests.sources import ROOT, source_files


def test_every_limit_is_read_by_the_package() -> None:
    # The simulator's checkers read limits without enforcing them.
    sources = [path for path in source_files() if not path.is_relative_to(ROOT / "netsim")]
    sources.remove(ROOT / "gossamer" / "common" / "limits.py")
    # A name followed by a backtick is only mentioned in a docstring.
    read = {name for path in sources for name in re.findall(r"(?i)limits\.(\w+)\b(?!`)", path.read_text())}
    assert {field.name for field in dataclasses.fields(Limits)} - read == set()
