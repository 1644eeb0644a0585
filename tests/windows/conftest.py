"""Only ``make test-windows`` collects this folder. It runs ``native/`` with a Windows Python, and the rest on Linux."""

import os
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

if sys.platform != "win32":
    collect_ignore = ["native"]
    collect_ignore_glob = [] if "WINE_FOLDER" in os.environ else ["test_*.py"]


@pytest.fixture
def wine(tmp_path: Path) -> Iterator[object]:
    from tests.windows.wine import Wine

    with Wine(Path(os.environ["WINE_FOLDER"]), tmp_path) as started:
        yield started
